%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Entities in a map whose file is damaged while their node is down.
-module(damaged_rows_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-compile([export_all, nowarn_export_all]).

-import(majority_nodes, [start/4, start_all/3, await_working/1]).

-define(WAIT_MS, 60000).
-define(KEYS, 40).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        a_damaged_state_is_fetched_again,
        a_state_without_a_copy_fails_on_every_node_until_it_is_given_up,
        no_entity_looks_new_after_the_loss_of_the_whole_file,
        zeroed_pages_fail_only_their_own_keys,
        a_key_whose_later_version_is_lost_does_not_get_the_earlier_state,
        lost_keys_fail_all_entities_if_the_ledger_is_damaged_too,
        a_damaged_note_of_the_store_is_refused_until_it_is_deleted,
        random_damage_gives_no_wrong_state
    ].

init_per_testcase(_Case, Config) ->
    majority_nodes:init(Config).

%%%===================================================================
%%% Cases
%%%===================================================================

a_damaged_state_is_fetched_again(Config) ->
    Env = [majority_nodes:contacts(Config, [1, 2])],
    [A, B] = start_all(Config, [a, b], Env),
    fill(A),
    lists:foreach(fun majority_nodes:stop/1, [B, A]),
    flip_in_state(Config, 1, 7),
    flip_in_state(Config, 2, 8),
    [A, B] = start_all(Config, [a, b], Env),
    await_failing(A, []),
    cluster:await_equal(B, fun list_findings/0, [map_file_damaged], ?WAIT_MS),
    cluster:await_equal(A, fun list_findings/0, [map_file_damaged], ?WAIT_MS).

a_state_without_a_copy_fails_on_every_node_until_it_is_given_up(Config) ->
    A = start_alone(Config),
    fill(A),
    cluster:kill(A),
    flip_in_state(Config, 1, 7),
    A = start_alone(Config),
    ?assertEqual([7], cluster:run(A, fun list_failing/0)),
    ?assertEqual([map_entries_damaged, map_file_damaged], cluster:run(A, fun list_findings/0)),
    majority_nodes:stop(A),
    A = start_alone(Config),
    ?assertEqual([7], cluster:run(A, fun list_failing/0)),
    B = start(Config, b, 2, [majority_nodes:contacts(Config, [1])]),
    await_working([A, B]),
    {ok, _} = cluster:call(A, barrel_p2p, drain, []),
    ?assertEqual([7], cluster:run(B, fun list_failing/0)),
    remove_damaged_files(Config),
    cluster:await_equal(B, fun() -> read(7) end, [], ?WAIT_MS).

no_entity_looks_new_after_the_loss_of_the_whole_file(Config) ->
    Start = fun() -> start(Config, a, 1, [{min_members, 1}, {contact_nodes, []}]) end,
    A = Start(),
    await_working([A]),
    fill(A),
    true = cluster:await_equal(A, fun() -> is_in_ledger(?KEYS) end, true, ?WAIT_MS),
    majority_nodes:stop(A),
    ok = file:write_file(find_file(Config, 1), binary:copy(<<"damage">>, 10000)),
    A = Start(),
    await_working([A]),
    ?assertEqual(lists:seq(1, ?KEYS), cluster:run(A, fun list_failing/0)),
    ?assertEqual([], cluster:run(A, fun() -> read(new_key) end)),
    remove_damaged_files(Config),
    cluster:await_equal(A, fun() -> read(1) end, [], ?WAIT_MS).

zeroed_pages_fail_only_their_own_keys(Config) ->
    A = start_alone(Config),
    fill(A),
    fill_pages(A),
    majority_nodes:stop(A),
    Lost = zero_pages(Config, [item(2), item(?KEYS)]),
    ?assert(length(Lost) < ?KEYS, Lost),
    Restart = fun() ->
        A = start_alone(Config),
        ?assertEqual(Lost, cluster:run(A, fun list_failing/0)),
        ?assertEqual([], cluster:run(A, fun() -> read(new_key) end)),
        ?assertEqual([map_entries_damaged, map_file_damaged], cluster:run(A, fun list_findings/0))
    end,
    Restart(),
    majority_nodes:stop(A),
    Restart(),
    remove_damaged_files(Config),
    cluster:await_equal(A, fun() -> read(2) end, [], ?WAIT_MS).

a_key_whose_later_version_is_lost_does_not_get_the_earlier_state(Config) ->
    A = start_alone(Config),
    fill(A),
    majority_nodes:stop(A),
    A = start_alone(Config),
    ok = cluster:run(A, fun() -> sys:suspend(find_helper(barrel_p2p_entity_map_sweeper)) end),
    fill_pages(A),
    {2, _} = cluster:call(A, barrel_p2p_entity, call, [carts, 7, {add, <<"a later item">>}]),
    fill_pages(A),
    HasSeveral = fun() -> is_map_key(7, map_get(several, read_ledger())) end,
    true = cluster:await_equal(A, HasSeveral, true, ?WAIT_MS),
    cluster:kill(A),
    [] = zero_pages(Config, [<<"a later item">>]),
    A = start_alone(Config),
    ?assertEqual([7], cluster:run(A, fun list_failing/0)),
    majority_nodes:stop(A),
    A = start_alone(Config),
    ?assertEqual([7], cluster:run(A, fun list_failing/0)).

lost_keys_fail_all_entities_if_the_ledger_is_damaged_too(Config) ->
    A = start_alone(Config),
    fill(A),
    fill_pages(A),
    majority_nodes:stop(A),
    [_ | _] = zero_pages(Config, [item(2)]),
    flip(find_beside(Config, "keys-*"), [{10, 0}]),
    A = start_alone(Config),
    _ = cluster:await_log(A, cluster:has_text(["the keys of entities cannot be read whole"]), ?WAIT_MS),
    ?assertEqual(lists:seq(1, ?KEYS), cluster:run(A, fun list_failing/0)),
    majority_nodes:stop(A),
    A = start_alone(Config),
    ?assertEqual(lists:seq(1, ?KEYS), cluster:run(A, fun list_failing/0)).

a_damaged_note_of_the_store_is_refused_until_it_is_deleted(Config) ->
    A = start_alone(Config),
    fill(A),
    majority_nodes:stop(A),
    File = find_beside(Config, "store-*"),
    flip(File, [{10, 0}]),
    A = majority_nodes:boot(Config, a, 1, [majority_nodes:contacts(Config, [1])]),
    Start = fun(Name, Store) ->
        Options = #{name => Name, module => compat_callbacks, store => Store},
        cluster:call(A, barrel_p2p_entity, start_link, [Options])
    end,
    ?assertMatch({error, {store_changed, unknown, _}}, Start(carts, memory)),
    ?assertMatch({error, {store_changed, unknown, _}}, Start(renamed, {map, other_states})),
    {error, {store_changed, unknown, Remedy}} = Start(carts, {map, cart_states}),
    [_, Named] = string:split(Remedy, "delete "),
    ok = file:delete(Named),
    majority_nodes:start_carts(A),
    await_failing(A, []).

%% Each round begins with the same disk. `list_failing/0' crashes on a wrong state.
random_damage_gives_no_wrong_state(Config) ->
    Start = fun() -> start(Config, a, 1, [{min_members, 1}, {contact_nodes, []}]) end,
    A = Start(),
    await_working([A]),
    fill(A),
    true = cluster:await_equal(A, fun() -> is_in_ledger(?KEYS) end, true, ?WAIT_MS),
    majority_nodes:stop(A),
    Files = filelib:wildcard(filename:join(filename:dirname(find_file(Config, 1)), "{stores.redb,keys-*}")),
    Originals = [{File, element(2, file:read_file(File))} || File <- Files],
    Round = fun(Seed) ->
        ct:log("seed ~b", [Seed]),
        _ = [ok = file:write_file(File, Bytes) || {File, Bytes} <- Originals],
        flip_at_random(find_file(Config, 1), Seed),
        A = Start(),
        await_working([A]),
        Failing = cluster:run(A, fun list_failing/0),
        cluster:kill(A),
        remove_damaged_files(Config),
        length(Failing)
    end,
    Counts = lists:map(Round, lists:seq(1, 8)),
    ct:log("failing keys: ~w", [Counts]),
    ?assert(lists:sum(Counts) > 0).

%%%===================================================================
%%% Disks
%%%===================================================================

start_alone(Config) ->
    [A] = start_all(Config, [a], [majority_nodes:contacts(Config, [1])]),
    A.

find_file(Config, Machine) ->
    filename:join([majority_nodes:disk(Config, Machine), "maps", "stores.redb"]).

find_beside(Config, Pattern) ->
    [File] = filelib:wildcard(filename:join(filename:dirname(find_file(Config, 1)), Pattern)),
    File.

%% Zeroes each page with one of these texts, and returns the keys whose item is then on no page.
zero_pages(Config, Texts) ->
    File = find_file(Config, 1),
    {ok, Bytes} = file:read_file(File),
    Zero = fun(Page) ->
        case binary:match(Page, Texts) of
            nomatch -> Page;
            _Found -> <<0:4096/unit:8>>
        end
    end,
    Damaged = <<<<(Zero(Page))/binary>> || <<Page:4096/binary>> <= Bytes>>,
    ok = file:write_file(File, Damaged),
    [Key || Key <- lists:seq(1, ?KEYS), binary:match(Damaged, item(Key)) =:= nomatch].

flip_in_state(Config, Machine, Key) ->
    File = find_file(Config, Machine),
    {ok, Bytes} = file:read_file(File),
    [_ | _] = Places = binary:matches(Bytes, item(Key)),
    flip(File, [{At + 2, 0} || {At, _Size} <- Places]).

%% Hits the rows, their keys and the headers of their pages.
flip_at_random(File, Seed) ->
    _ = rand:seed(exsss, Seed),
    {ok, Bytes} = file:read_file(File),
    Pages = lists:usort([At - At rem 4096 || {At, _Size} <- binary:matches(Bytes, <<"item of key">>)]),
    flip(File, [{Page + rand:uniform(4096) - 1, rand:uniform(8) - 1} || Page <- Pages]).

flip(File, Bits) ->
    {ok, Handle} = file:open(File, [read, write, raw, binary]),
    Flip = fun({At, Bit}) ->
        {ok, <<Byte>>} = file:pread(Handle, At, 1),
        ok = file:pwrite(Handle, At, <<(Byte bxor (1 bsl Bit))>>)
    end,
    lists:foreach(Flip, Bits),
    ok = file:close(Handle).

remove_damaged_files(Config) ->
    lists:foreach(fun file:delete/1, filelib:wildcard(find_file(Config, 1) ++ ".corrupt-*")).

%%%===================================================================
%%% Entities
%%%===================================================================

item(Key) ->
    %% The items of all keys take several pages.
    iolist_to_binary(io_lib:format("item of key ~3..0b~400c", [Key, $.])).

fill(Node) ->
    cluster:run(Node, fun() ->
        [{1, _} = barrel_p2p_entity:call(carts, Key, {add, item(Key)}, ?WAIT_MS) || Key <- lists:seq(1, ?KEYS)]
    end).

%% Adds other carts, so that the next write is on another page.
fill_pages(Node) ->
    cluster:run(Node, fun() ->
        Add = fun() -> barrel_p2p_entity:call(carts, make_key(), {add, binary:copy(<<".">>, 1000)}) end,
        [{1, _} = Add() || _ <- lists:seq(1, 10)]
    end).

make_key() ->
    {other, os:system_time()}.

await_failing(Node, Keys) ->
    cluster:await_equal(Node, fun list_failing/0, Keys, ?WAIT_MS).

list_failing() ->
    IsFailing = fun(Key) ->
        Item = item(Key),
        case read(Key) of
            [Item] -> false;
            damaged -> true
        end
    end,
    lists:filter(IsFailing, lists:seq(1, ?KEYS)).

read(Key) ->
    try
        barrel_p2p_entity:call(carts, Key, items, ?WAIT_MS)
    catch
        exit:{{start_failed, {load_failed, damaged}}, _Call} -> damaged
    end.

is_in_ledger(Key) ->
    is_map_key(Key, map_get(keys, read_ledger())).

read_ledger() ->
    barrel_p2p_entity_map_ledger:read(barrel_p2p_entity_spec:find(carts)).

find_helper(Module) ->
    barrel_p2p_entity_spec:fetch(Module, barrel_p2p_entity_spec:find(carts)).

list_findings() ->
    Findings = barrel_p2p_doctor:findings(barrel_p2p_doctor:facts()),
    lists:sort([Id || #{id := Id} <- Findings, Id =:= map_file_damaged orelse Id =:= map_entries_damaged]).
