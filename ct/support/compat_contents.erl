%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Asserts that the nodes of a {@link compat_sample} have all that their release has stored.
%%%
%%% All nodes of the sample must run, of this version or of the previous one. The checks join them and
%%% start their entities, so they run once for each start. They remove nothing, and run no job. The
%%% Raft group of a `cluster' is checked only if the test has `ra'.
-module(compat_contents).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% API
-export([assert_whole/1, assert_still_whole/1]).
%% Parts of the contents
-export([prices/0, invoices/0, mails/0, stored_values/1, read_model/1, assert_entities/2, start_accounts/2]).
%% Runs on the nodes
-export([list_reminders/1, list_set_aside/0]).

-define(WAIT_MS, 90000).
%% The year 2100.
-define(LATER_MS, 4102444800000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc For a sample whose entities have not run since it was unpacked.
-spec assert_whole(compat_sample:sample()) -> ok.
assert_whole(Sample) ->
    assert_contents(Sample, first).

%% @doc For a sample that has been checked before. Its entities may have removed the expired losses.
-spec assert_still_whole(compat_sample:sample()) -> ok.
assert_still_whole(Sample) ->
    assert_contents(Sample, again).

assert_contents(#{kind := Kind, keys := Keys} = Sample, Opening) ->
    HasKey = fun(Node, Key) ->
        ?assertEqual({Node, {ok, Key}}, {Node, cluster:call(Node, barrel_p2p_dist_auth, get_public_key, [])})
    end,
    maps:foreach(HasKey, Keys),
    case Kind of
        data -> assert_data(Sample);
        tokens -> assert_tokens(Sample);
        cluster -> assert_cluster(Sample, Opening);
        moved_values -> assert_shared_map(Sample);
        partial_replica -> assert_shared_map(Sample)
    end.

%%%===================================================================
%%% data.tgz
%%%===================================================================

assert_data(#{release := Release} = Sample) ->
    [Keeper, Other] = Nodes = compat_sample:node_names(Sample),
    assert_pins(Sample),
    join(Nodes),
    await_all(Nodes, fun() -> maps:from_list(barrel_p2p:map_to_list(prices)) end, prices()),
    Get = fun(Key, _Value) -> cluster:call(Keeper, barrel_p2p, map_get, [prices, Key]) end,
    ?assertEqual(maps:map(fun(_Key, Value) -> {ok, Value} end, prices()), maps:map(Get, prices())),
    ?assertEqual([], cluster:call(Keeper, barrel_p2p, map_keys, [empty])),
    lists:foreach(fun(Part) -> assert_part(Part, Release, Keeper, Other) end, data_parts(Release)).

data_parts("3a7d25a") -> [];
data_parts("84335d5") -> [pin_records, fence, reminders];
data_parts("c2d19ad") -> data_parts("84335d5") ++ [mails];
data_parts("a35b11c") -> data_parts("c2d19ad") ++ [carts, jobs].

assert_part(pin_records, Release, Keeper, Other) ->
    #{keeper_pinned := KeeperAt, other_pinned := OtherAt} = stored_values(Release),
    List = fun(Node) -> cluster:call(Node, barrel_p2p_dist_keys, list_pins, []) end,
    ?assertMatch([#{origin := tofu, added_at := OtherAt}], List(Keeper)),
    ?assertMatch([#{origin := tofu, added_at := KeeperAt}], List(Other));
%% The clock alone would give a greater fence, so the stored one is read.
assert_part(fence, Release, Keeper, _Other) ->
    #{fence := Stored} = stored_values(Release),
    Read = fun() ->
        Request = barrel_p2p_fences:request(0, read, gen_server:reqids_new()),
        gen_server:receive_response(Request, ?WAIT_MS, true)
    end,
    ?assertMatch({{reply, {ok, Stored}}, _, _}, cluster:run(Keeper, Read));
assert_part(reminders, _Release, Keeper, _Other) ->
    await_all([Keeper], fun() -> list_reminders(none) end, [{<<"overdue">>, 1000, late} | invoices()]);
assert_part(mails, _Release, Keeper, _Other) ->
    await_all([Keeper], fun() -> list_reminders(mails) end, [{digest, 1000, daily} | mails()]);
assert_part(carts, _Release, Keeper, Other) ->
    lists:foreach(fun majority_nodes:start_carts/1, [Keeper, Other]),
    assert_states(Keeper, carts, [{cart, K} || K <- lists:seq(1, 50)]);
assert_part(jobs, _Release, Keeper, _Other) ->
    await_all([Keeper], fun list_set_aside/0, [{{bad, I}, I, 1} || I <- [1, 2, 3]]),
    Later = [{{later, I}, ?LATER_MS + I, I} || I <- lists:seq(1, 10)],
    ?assertMatch([_, _, _ | Later], cluster:run(Keeper, fun list_reminders/1, [work])).

%% @doc Returns the map `prices'.
-spec prices() -> map().
prices() ->
    Squares = maps:from_list([{{n, I}, I * I} || I <- lists:seq(51, 200)]),
    Squares#{
        atom => ok,
        <<"bin">> => <<0:256>>,
        {shop, 7} => #{eur => 12, items => [a, "str", <<"b">>]},
        1 => 1,
        1.0 => float,
        "latin é" => [1.5, -0.25],
        #{k => v} => {nested, [#{}]},
        'ünïcode' => <<"grüße"/utf8>>
    }.

%% @doc Returns the reminders without a queue that are not due.
-spec invoices() -> [{Key :: term(), AtMs :: integer(), Payload :: term()}].
invoices() ->
    [{{invoice, I}, ?LATER_MS + I, #{amount => I}} || I <- lists:seq(11, 40)].

%% @doc Returns the reminders of the queue `mails' that are not due.
-spec mails() -> [{Key :: term(), AtMs :: integer(), Payload :: term()}].
mails() ->
    [{{mail, I}, ?LATER_MS + I, I} || I <- lists:seq(6, 20)].

%% @doc Returns when each node was pinned by the other one, and the fence of `importer'.
-spec stored_values(Release :: string()) -> #{keeper_pinned | other_pinned | fence => pos_integer()}.
stored_values("84335d5") ->
    #{keeper_pinned => 1798314080, other_pinned => 1798314071, fence => 117854311388872704};
stored_values("c2d19ad") ->
    #{keeper_pinned => 1798573247, other_pinned => 1798573236, fence => 117871296178159616};
stored_values("a35b11c") ->
    #{keeper_pinned => 1798756590, other_pinned => 1798756575, fence => 117883311844556800}.

%% @doc Returns the reminders of a queue, or with `none' those without one.
-spec list_reminders(atom()) -> [{Key :: term(), AtMs :: integer(), Payload :: term()}].
list_reminders(Queue) ->
    %% a node opens its reminders at their first use
    not_found = barrel_p2p_reminder:get(absent),
    [
        {Key, At, Payload}
     || #{key := Key, at := At, payload := Payload} = Reminder <- barrel_p2p_reminder:list(100),
        maps:get(queue, Reminder, none) =:= Queue
    ].

%% @doc Returns the jobs of `work' that are set aside.
-spec list_set_aside() -> [{Key :: term(), Payload :: term(), Attempts :: pos_integer()}].
list_set_aside() ->
    Jobs = barrel_p2p_reminder:list_set_aside(work, 100),
    lists:sort([{Key, I, Count} || #{key := Key, payload := I, attempts := Count} <- Jobs]).

%%%===================================================================
%%% tokens.tgz
%%%===================================================================

%% Only the stored revocation tells the holder that the token is revoked.
assert_tokens(#{release := "c2d19ad", config := Config} = Sample) ->
    [Holder] = compat_sample:node_names(Sample),
    Ping = fun(Name, More) ->
        Env = [{"BARREL_P2P_TOKEN_FILE", compat_sample:path(Sample, [lists:concat([Name, ".token"])])}],
        Node = cluster:start(?config(cluster, Config), Name, More#{longnames => true, os_env => Env}),
        Answer = cluster:ping(Node, Holder),
        ok = cluster:stop(Node, halt),
        Answer
    end,
    ?assertEqual(pang, Ping(revoked, #{})),
    %% a node that has stored its own revocation does not start again
    ok = file:del_dir_r(compat_sample:node_dir(Sample, revoked)),
    ?assertEqual(pong, Ping(client, #{listen => false}));
assert_tokens(#{release := "a35b11c"} = Sample) ->
    [Holder] = compat_sample:node_names(Sample),
    {ok, _} = cluster:call(Holder, barrel_p2p, new_map, [m, #{persist => true}]),
    ?assertEqual([{k, 1}], cluster:call(Holder, barrel_p2p, map_to_list, [m])).

%%%===================================================================
%%% cluster.tgz
%%%===================================================================

assert_cluster(#{release := Release} = Sample, Opening) ->
    [A | _] = Nodes = compat_sample:node_names(Sample),
    assert_pins(Sample),
    majority_nodes:await_working(Nodes),
    lists:foreach(fun majority_nodes:start_carts/1, Nodes),
    {ok, Keys} = cluster:call(A, barrel_p2p_entity, stored_keys, [carts]),
    ?assertEqual(lists:seq(1, 50), lists:sort(Keys)),
    assert_entities(A, carts),
    assert_snoozed_jobs(Nodes),
    assert_cron_times(Nodes, Release),
    maybe_assert_conflicts(Nodes, Release, Opening),
    maybe_assert_accounts(Nodes, compat_sample:has_ra()).

%% No worker runs, so the jobs also stay after their time.
assert_snoozed_jobs(Nodes) ->
    List = fun() -> lists:sort(lists:map(fun summarize_job/1, barrel_p2p_queue:list(work))) end,
    Snoozed = [#{key => Key, payload => Key, attempts => 0, month => {2027, 2}} || Key <- lists:seq(1, 5)],
    await_all(Nodes, List, Snoozed).

summarize_job(#{key := Key, payload := Payload, attempts := Attempts, at := At}) ->
    {{Year, Month, _Day}, _Time} = calendar:system_time_to_universal_time(At, millisecond),
    #{key => Key, payload => Payload, attempts => Attempts, month => {Year, Month}}.

%% A worker would replace the stored times with those of today.
assert_cron_times(Nodes, Release) ->
    Read = fun() ->
        not_found = barrel_p2p_reminder:get(work, nightly),
        Times = barrel_p2p_cron_times:read(work, nightly, os:system_time(millisecond)),
        maps:with([last, next], Times)
    end,
    await_all(Nodes, Read, #{last => 0, next => to_ms(next_night(Release))}).

next_night("c83933a") -> "2027-01-03T02:00:00+01:00";
next_night("eae519a") -> "2027-01-05T02:00:00+01:00";
next_night("509d085") -> "2027-01-09T02:00:00+01:00".

%% Running entities remove the losses of more than a week ago. So the stored ones are read from the map
%% first, and the list must have only those of the open conflicts.
maybe_assert_conflicts(_Nodes, "c83933a", _Opening) ->
    ok;
maybe_assert_conflicts([A | _] = Nodes, Release, Opening) ->
    {Resolved, Open} = lists:split(10, lists:seq(1, 20)),
    case Opening =:= first orelse os:system_time(millisecond) < to_ms(losses_last_until(Release)) of
        true -> assert_stored_losses(A, Resolved);
        false -> ok
    end,
    Start = fun(Node) ->
        ok = compat_merging:start_entities(Node, merging, {map, merging_states}),
        ok = compat_callbacks:start_entities(Node, plain, {map, plain_states})
    end,
    lists:foreach(Start, Nodes),
    Read = fun(Name) ->
        Call = fun(Key) -> barrel_p2p_entity:call(Name, Key, items, ?WAIT_MS) end,
        lists:usort([lists:sort(Call(Key)) || Key <- Resolved ++ Open])
    end,
    ?assertEqual([[left, right]], cluster:run(A, Read, [merging])),
    ?assertEqual([[left]], cluster:run(A, Read, [plain])),
    Listed = fun() ->
        Losses = barrel_p2p_entity_losses:list(),
        All = [{Name, Key, Lost} || #{entities := Name, key := Key, lost := Lost} <- Losses],
        All -- [{plain, Key, {state, [right]}} || Key <- Resolved]
    end,
    await_all(Nodes, Listed, [{plain, Key, {state, [right]}} || Key <- Open]).

assert_stored_losses(Node, Keys) ->
    {ok, _} = cluster:call(Node, barrel_p2p, new_map, [plain_states, #{persist => true}]),
    Stored = fun() ->
        Entries = barrel_p2p:map_to_list(plain_states),
        Losses = [{Key, Lost} || {{<<"lost">>, Key, _}, {_AtMs, [Lost]}} <- Entries],
        lists:sort([Loss || {Key, _} = Loss <- Losses, lists:member(Key, Keys)])
    end,
    await_all([Node], Stored, [{Key, [right]} || Key <- Keys]).

%% The day before the stored losses expire.
losses_last_until("eae519a") -> "2027-01-10T00:00:00Z";
losses_last_until("509d085") -> "2027-01-14T00:00:00Z".

maybe_assert_accounts(_Nodes, false) ->
    ok;
maybe_assert_accounts([A | _] = Nodes, true) ->
    lists:foreach(fun(Node) -> start_accounts(Node, Nodes) end, Nodes),
    ok = raft_nodes:await_voters(A, Nodes),
    ok = majority_nodes:await_working(Nodes),
    ok = raft_nodes:await_info(A, entities, #{accounts => 50}),
    assert_entities(A, accounts).

%% @doc Makes a node of {@link raft_nodes} run the group `shop', and its entities `accounts'.
-spec start_accounts(node(), Servers :: [atom()]) -> ok.
start_accounts(Node, Servers) ->
    ok = raft_nodes:start_group(Node, Servers),
    compat_callbacks:start_entities(Node, accounts, {raft, shop}).

%% @doc Asserts that running entities have the states of a `cluster'.
-spec assert_entities(node(), accounts | carts) -> ok.
assert_entities(Node, Name) ->
    assert_states(Node, Name, lists:seq(1, 50)).

%%%===================================================================
%%% moved_values.tgz and partial_replica.tgz
%%%===================================================================

assert_shared_map(Sample) ->
    Nodes = compat_sample:node_names(Sample),
    join(Nodes),
    await_all(Nodes, fun() -> maps:from_list(barrel_p2p:map_to_list(shared)) end, read_model(Sample)).

%% @doc Returns the content on which the replicas of the map `shared' must converge.
-spec read_model(compat_sample:sample()) -> map().
read_model(Sample) ->
    {ok, [Model]} = file:consult(compat_sample:path(Sample, ["model.eterm"])),
    Model.

%%%===================================================================
%%% Internal
%%%===================================================================

assert_pins(#{keys := Keys}) ->
    Pairs = [{Node, Peer} || Node <- maps:keys(Keys), Peer <- maps:keys(Keys), Peer =/= Node],
    HasPin = fun({Node, Peer}) ->
        Pin = cluster:call(Node, barrel_p2p_dist_keys, lookup_pin, [Peer]),
        ?assertEqual({Node, {pinned, map_get(Peer, Keys)}}, {Node, Pin})
    end,
    lists:foreach(HasPin, Pairs).

%% The first ten keys were deleted.
assert_states(Node, Name, Keys) ->
    Stored = lists:duplicate(10, []) ++ [[K, tea] || K <- lists:seq(11, 50)],
    Read = fun(Key) -> cluster:call(Node, barrel_p2p_entity, call, [Name, Key, items, ?WAIT_MS]) end,
    ?assertEqual(Stored, lists:map(Read, Keys)).

join([First | Others] = Nodes) ->
    Join = fun(Node) -> ok = cluster:call(Node, barrel_p2p, join, [First]) end,
    lists:foreach(Join, Others),
    compat_nodes:await_members(Nodes).

await_all(Nodes, Read, Expected) ->
    lists:foreach(fun(Node) -> cluster:await_equal(Node, Read, Expected, ?WAIT_MS) end, Nodes).

to_ms(Time) ->
    calendar:rfc3339_to_system_time(Time, [{unit, millisecond}]).
