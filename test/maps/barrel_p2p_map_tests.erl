%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Maps in a single VM: results, visibility and persistence. `maps_SUITE' tests several nodes.
%%% This module also provides the validators and the subscriber for the VM under test.
-module(barrel_p2p_map_tests).

-include_lib("eunit/include/eunit.hrl").

-export([start_vm/0, stop_vm/1, await/1]).
%% Called in the VM under test
-export([is_small/1, crashes/1, waits_for_gate/1, relay/2, put_bytes/3, recall_bytes/3]).

-define(WAIT_MS, 30000).

is_small(Value) -> is_integer(Value) andalso Value < 10.
crashes(_Value) -> error(a_bug_of_the_application).

waits_for_gate(_Value) ->
    Gate = erlang:monitor(process, gate),
    receive
        {'DOWN', Gate, process, _, _} -> true
    end.

%% Subscribes in the VM under test and records the events in the table `Events'.
relay(Map, Events) ->
    Starter = self(),
    Pid = spawn(fun() ->
        ok = barrel_p2p_map:subscribe(Map),
        Starter ! {subscribed, self()},
        relay_loop(Events)
    end),
    receive
        {subscribed, Pid} -> Pid
    end.

%% Writes an encoded entry, as another node might.
put_bytes(Map, Key, Value) ->
    Id = barrel_p2p_nif:map_id(atom_to_binary(Map)),
    ok = barrel_p2p_gossip:write(fun(Node, Request) -> barrel_p2p_nif:map_put(Node, Request, Id, Key, Value) end).

%% Writes an entry with a timestamp older than all others.
recall_bytes(Map, Key, Value) ->
    Id = barrel_p2p_nif:map_id(atom_to_binary(Map)),
    ok = barrel_p2p_gossip:write(fun(Node, Request) -> barrel_p2p_nif:map_recall(Node, Request, Id, Key, Value, false) end).

relay_loop(Events) ->
    receive
        {barrel_p2p_map, _, Event} ->
            true = ets:insert(Events, {erlang:unique_integer([monotonic]), Event}),
            relay_loop(Events)
    end.

map_test_() ->
    {timeout, 120,
        {setup, fun start_vm/0, fun stop_vm/1, fun(Vm) ->
            [
                {Title, {timeout, 60, fun() -> Test(Vm) end}}
             || {Title, Test} <- [
                    {"a written value can be read", fun written_is_read/1},
                    {"entries can be counted, folded and selected", in_vm(fun queries/0)},
                    {"a node without a name is one copy", in_vm(fun one_copy/0)},
                    {"events keep their order while thousands of requests wait", in_vm(fun ordered_events/0)},
                    {"removals that are forgotten early are a finding", in_vm(fun forgotten_removals/0)},
                    {"keys and values are any terms", fun any_terms/1},
                    {"a key has one value, however its entries are encoded", fun other_encodings/1},
                    {"of several encodings of a key the latest write is read", fun latest_encoding/1},
                    {"-0.0 in a key is 0.0, in a value it stays", fun negative_zero/1},
                    {"entries beyond the atom budget become visible when the limit is raised", fun hidden_entries/1},
                    {"names and options are checked", fun names_and_options/1},
                    {"a map that is not open has no entries and refuses writes", fun no_such_map/1},
                    {"opening a map again returns the same map", fun opened_twice/1},
                    {"a deleted map is gone, and empty when it is opened again", fun deleted/1},
                    {"a validator refuses values", fun validators/1},
                    {"an entry that is too large is refused", fun too_large/1},
                    {"events are sent only for changes", fun events/1},
                    {"a subscriber that dies is forgotten", fun dead_subscriber/1},
                    {"a restarted map process repairs its table", fun process_dies/1},
                    {"maps survive a crash of barrel_p2p_gossip", fun gossip_dies/1},
                    {"a configured map has the entries of its file when the application has started", fun file_at_start/1},
                    {"a key is not reported missing while the file is being read", fun slow_file/1},
                    {"maps survive crashes of other processes", fun others_die/1},
                    {"many processes write concurrently", fun concurrent_writes/1}
                ]
            ]
        end}}.

written_is_read(Vm) ->
    {ok, _} = call(Vm, new_map, [simple]),
    ?assertEqual(not_found, call(Vm, map_get, [simple, k])),
    ?assertEqual(ok, call(Vm, map_put, [simple, k, v])),
    ?assertEqual({ok, v}, call(Vm, map_get, [simple, k])),
    ?assertEqual(ok, call(Vm, map_put, [simple, k, w])),
    ?assertEqual(ok, call(Vm, map_put, [simple, l, v])),
    ?assertEqual([k, l], lists:sort(call(Vm, map_keys, [simple]))),
    ?assertEqual([{k, w}, {l, v}], lists:sort(call(Vm, map_to_list, [simple]))),
    ?assertEqual(ok, call(Vm, map_remove, [simple, k])),
    ?assertEqual(ok, call(Vm, map_remove, [simple, k])),
    ?assertEqual(not_found, call(Vm, map_get, [simple, k])),
    ?assertEqual([{l, v}], call(Vm, map_to_list, [simple])).

in_vm(Test) ->
    fun(Vm) -> test_vm:call(Vm, erlang, apply, [Test, []]) end.

queries() ->
    Sum = fun(_Key, Value, Acc) -> Acc + Value end,
    Large = [{{'$1', '$2'}, [{'>', '$2', 2}], ['$1']}],
    Query = fun() ->
        {barrel_p2p_map:size(query), barrel_p2p_map:fold(query, Sum, 0), barrel_p2p_map:select(query, Large)}
    end,
    ?assertEqual(erlang:make_tuple(3, {error, no_such_map}), Query()),
    {ok, _} = barrel_p2p_map:new(query),
    [ok = barrel_p2p_map:put(query, Key, Value) || {Key, Value} <- [{a, 1}, {b, 2}, {c, 3}]],
    ?assertEqual({3, 6, [c]}, Query()),
    ?assertError(badarg, barrel_p2p_map:select(query, [invalid])),
    ?assertError(badarg, barrel_p2p_map:fold(query, fun(_, _, _) -> error(badarg) end, 0)),
    ok = barrel_p2p_map:fold(query, fun(Key, _, ok) -> barrel_p2p_map:remove(query, Key) end, ok),
    ?assertEqual({0, 0, []}, Query()).

one_copy() ->
    ?assertEqual({error, no_such_map}, barrel_p2p_map:await(lone, infinity)),
    ?assertEqual({error, no_such_map}, barrel_p2p_map:remove(lone, k, #{})),
    {ok, _} = barrel_p2p_map:new(lone),
    ?assertEqual(ok, barrel_p2p_map:await(lone, ?WAIT_MS)),
    ?assertEqual(ok, barrel_p2p_map:put(lone, k, 1, [{copies, 1}])),
    ?assertEqual({error, timeout}, barrel_p2p_map:put(lone, k, 2, #{copies => 2, timeout => 50})),
    [
        ?assertEqual({error, {invalid_option, Option}}, barrel_p2p_map:put(lone, k, 3, [Option]))
     || Option <- [{copies, 0}, {copies, all}, {timeout, -1}, {timeout, 1 bsl 64}, {colour, red}]
    ],
    ?assertEqual({error, too_large}, barrel_p2p_map:remove(lone, <<0:800000>>, #{})),
    ?assertEqual({error, too_large}, barrel_p2p_map:remove(lone, <<0:800000>>)),
    ?assertEqual(ok, barrel_p2p_map:remove(lone, absent, #{timeout => infinity})),
    ?assertEqual([{k, 2}], barrel_p2p_map:to_list(lone)).

ordered_events() ->
    {ok, Pid} = barrel_p2p_map:new(ordered),
    ok = barrel_p2p_map:await(ordered, ?WAIT_MS),
    ok = barrel_p2p_map:subscribe(ordered),
    ok = sys:suspend(Pid),
    [barrel_p2p_map:request_remove(ordered, absent, N, gen_server:reqids_new()) || N <- lists:seq(1, 5000)],
    Keys = lists:seq(20, 1, -1),
    [put_bytes(ordered, barrel_p2p_canonical:encode(Key), barrel_p2p_term:encode(v)) || Key <- Keys],
    ok = sys:resume(Pid),
    ?assertEqual(Keys, [receive {barrel_p2p_map, ordered, {put, Key, v}} -> Key end || _ <- Keys]).

forgotten_removals() ->
    {ok, _} = barrel_p2p_map:new(shed),
    [ok = barrel_p2p_map:remove(shed, <<N:32, 0:480000>>, #{}) || N <- lists:seq(1, 1200)],
    await(fun() -> lists:member({shed, removals}, barrel_p2p_doctor_map_limits:facts()) end),
    ?assertMatch(
        [#{id := map_removals_forgotten, level := warning}],
        barrel_p2p_doctor_map_limits:findings([{shed, removals}])
    ),
    ok = barrel_p2p_map:delete_map(shed).

any_terms(Vm) ->
    {ok, _} = call(Vm, new_map, [terms]),
    Terms = [1, 1.0, <<"1">>, "1", {a, [b]}, #{k => v}, [], '', make_ref(), self(), fun lists:map/2, <<1:3>>],
    [ok = call(Vm, map_put, [terms, Term, {value, Term}]) || Term <- Terms],
    %% 1 and 1.0 are different keys but compare equal
    Encoded = fun(Pairs) -> lists:sort([term_to_binary(Pair) || Pair <- Pairs]) end,
    ?assertEqual(Encoded([{T, {value, T}} || T <- Terms]), Encoded(call(Vm, map_to_list, [terms]))),
    [?assertEqual({ok, {value, Term}}, call(Vm, map_get, [terms, Term])) || Term <- Terms].

%% The entry that arrives last is the older one. Tested with both encodings.
latest_encoding(Vm) ->
    {Key, Other} = reordered(),
    Canonical = barrel_p2p_canonical:encode(Key),
    {ok, _} = call(Vm, new_map, [latest, #{persist => true}]),
    Events = new_events(Vm),
    Relay = test_vm:call(Vm, ?MODULE, relay, [latest, Events]),
    AssertValue = fun(Value) ->
        ?assertEqual({{ok, Value}, [{Key, Value}]}, {call(Vm, map_get, [latest, Key]), call(Vm, map_to_list, [latest])})
    end,
    lists:foreach(
        fun({New, Old, Value}) ->
            Bytes = barrel_p2p_term:encode(Value),
            ok = test_vm:call(Vm, ?MODULE, put_bytes, [latest, New, Bytes]),
            ok = test_vm:call(Vm, ?MODULE, recall_bytes, [latest, Old, barrel_p2p_term:encode(old)]),
            %% the reply to a later write comes after the two entries have been sorted
            ok = call(Vm, map_put, [latest, marker, 1]),
            ok = call(Vm, map_remove, [latest, marker]),
            AssertValue(Value),
            %% the replay reports the entries in byte order
            ok = test_vm:call(Vm, application, stop, [barrel_p2p]),
            {ok, _} = test_vm:call(Vm, application, ensure_all_started, [barrel_p2p]),
            {ok, _} = call(Vm, new_map, [latest, #{persist => true}]),
            AssertValue(Value),
            ok = call(Vm, map_remove, [latest, Key]),
            ?assertEqual([], call(Vm, map_to_list, [latest])),
            ok = call(Vm, delete_map, [latest]),
            {ok, _} = call(Vm, new_map, [latest, #{persist => true}])
        end,
        [{Canonical, Other, canonical}, {Other, Canonical, other}]
    ),
    %% `old' was never visible
    await_events(Vm, Events, [{put, Key, canonical}, {put, marker, 1}, {remove, marker}]),
    true = test_vm:call(Vm, erlang, exit, [Relay, kill]).

%% A key, and its encoding by the released version on newer OTP releases, which order map keys differently.
reordered() ->
    {#{a => 1, b => 2}, <<131, 116, 2:32, 119, 1, "b", 97, 2, 119, 1, "a", 97, 1>>}.

other_encodings(Vm) ->
    {Key, Bytes} = reordered(),
    {ok, _} = call(Vm, new_map, [encodings]),
    PutOther = fun(Value) -> ok = test_vm:call(Vm, ?MODULE, put_bytes, [encodings, Bytes, barrel_p2p_term:encode(Value)]) end,
    %% the replay reports the entries in byte order
    Replay = fun() ->
        {ok, #{pid := Pid}} = test_vm:call(Vm, barrel_p2p_map_sup, find, [encodings]),
        true = test_vm:call(Vm, erlang, exit, [Pid, kill]),
        await(fun() -> call(Vm, map_put, [encodings, marker, Pid]) =:= ok end)
    end,
    AwaitValue = fun(Value) ->
        await(fun() -> call(Vm, map_get, [encodings, Key]) =:= Value end),
        Count = length([ok || Value =/= not_found]),
        ?assertEqual(Count, length([K || K <- call(Vm, map_keys, [encodings]), K =/= marker]))
    end,
    PutOther(first),
    AwaitValue({ok, first}),
    ok = call(Vm, map_remove, [encodings, Key]),
    ?assertEqual(not_found, call(Vm, map_get, [encodings, Key])),
    Replay(),
    AwaitValue(not_found),
    PutOther(second),
    AwaitValue({ok, second}),
    ok = call(Vm, map_put, [encodings, Key, third]),
    ?assertEqual({ok, third}, call(Vm, map_get, [encodings, Key])),
    Replay(),
    AwaitValue({ok, third}),
    PutOther(fourth),
    AwaitValue({ok, fourth}),
    Replay(),
    AwaitValue({ok, fourth}),
    ok = call(Vm, map_remove, [encodings, Key]),
    Replay(),
    AwaitValue(not_found).

negative_zero(Vm) ->
    {ok, _} = call(Vm, new_map, [zero]),
    Negative = binary_to_term(<<131, 70, 1:1, 0:63>>),
    ok = call(Vm, map_put, [zero, {a, Negative}, Negative]),
    [
        begin
            {ok, Value} = call(Vm, map_get, [zero, Key]),
            ?assertEqual(<<1:1, 0:63>>, <<Value/float>>)
        end
     || Key <- [{a, 0.0}, {a, Negative}]
    ],
    [{a, Zero}] = call(Vm, map_keys, [zero]),
    ?assertEqual(<<0:64>>, <<Zero/float>>),
    ok = call(Vm, map_put, [zero, {a, 0.0}, 1]),
    ?assertEqual([{{a, Zero}, 1}], call(Vm, map_to_list, [zero])),
    ok = call(Vm, map_remove, [zero, {a, Negative}]),
    ?assertEqual([], call(Vm, map_to_list, [zero])).

hidden_entries(Vm) ->
    {ok, _} = call(Vm, new_map, [hidden]),
    #{new_atoms := Used} = test_vm:call(Vm, barrel_p2p_term, stats, []),
    SetLimit = fun(Max) -> ok = test_vm:call(Vm, application, set_env, [barrel_p2p, max_remote_atoms, Max]) end,
    Atom = fun(Kind, N) -> iolist_to_binary([131, 119, 10, Kind, io_lib:format("~4..0b", [N])]) end,
    Numbers = lists:seq(1, 1200),
    SetLimit(Used),
    %% half of them have a new atom in the key, half in the value
    [ok = test_vm:call(Vm, ?MODULE, put_bytes, [hidden, Atom("hidkey", N), <<131, 97, 1>>]) || N <- Numbers, N rem 2 =:= 0],
    [ok = test_vm:call(Vm, ?MODULE, put_bytes, [hidden, barrel_p2p_canonical:encode(N), Atom("hidval", N)]) || N <- Numbers, N rem 2 =:= 1],
    Hidden = fun() -> proplists:get_value(hidden, test_vm:call(Vm, barrel_p2p_map_sup, hidden, [])) end,
    await(fun() -> Hidden() =:= 1200 end),
    ?assertEqual([], call(Vm, map_to_list, [hidden])),
    SetLimit(Used + 1200),
    await(fun() -> Hidden() =:= 0 end),
    ?assertEqual(1200, length(call(Vm, map_keys, [hidden]))),
    Texts = [{as_text(Key), as_text(Value)} || {Key, Value} <- call(Vm, map_to_list, [hidden])],
    ?assert(lists:member({<<"1">>, <<"hidval0001">>}, Texts)),
    ?assert(lists:member({<<"hidkey0002">>, <<"1">>}, Texts)),
    ok = test_vm:call(Vm, application, unset_env, [barrel_p2p, max_remote_atoms]).

%% A literal atom in this module would also exist in the VM under test.
as_text(Term) ->
    unicode:characters_to_binary(io_lib:format("~tp", [Term])).

names_and_options(Vm) ->
    [?assertEqual({error, invalid_map_name}, call(Vm, new_map, [Name])) || Name <- ["text", <<"binary">>, 1, '']],
    Wrong = [
        {validator, fun lists:map/2},
        {tombstone_ttl_ms, 0},
        {prune_on_peer_down, maybe_not},
        {persist, 1},
        {unknown, true}
    ],
    [
        ?assertEqual({error, {invalid_option, Option}}, call(Vm, new_map, [wrong, #{Key => Value}]))
     || {Key, Value} = Option <- Wrong
    ],
    ?assertMatch({error, {invalid_option, _}}, call(Vm, new_map, [wrong, [persist]])),
    ?assertEqual({error, no_such_map}, call(Vm, map_put, [wrong, k, v])).

no_such_map(Vm) ->
    ?assertEqual({error, no_such_map}, call(Vm, map_put, [nowhere, k, v])),
    ?assertEqual({error, no_such_map}, call(Vm, map_remove, [nowhere, k])),
    ?assertEqual({error, no_such_map}, call(Vm, subscribe_map, [nowhere])),
    ?assertEqual({error, no_such_map}, call(Vm, unsubscribe_map, [nowhere])),
    ?assertError(function_clause, barrel_p2p:subscribe_map(nowhere, a_name)),
    ?assertEqual({error, no_such_map}, call(Vm, map_get, [nowhere, k])),
    ?assertEqual({error, no_such_map}, call(Vm, map_keys, [nowhere])),
    ?assertEqual({error, no_such_map}, call(Vm, map_to_list, [nowhere])),
    ?assertEqual(ok, call(Vm, delete_map, [nowhere])).

opened_twice(Vm) ->
    {ok, Pid} = call(Vm, new_map, [once]),
    ok = call(Vm, map_put, [once, k, v]),
    ?assertEqual({ok, Pid}, call(Vm, new_map, [once, #{validator => {?MODULE, crashes}}])),
    ?assertEqual({ok, v}, call(Vm, map_get, [once, k])),
    ?assertEqual(ok, call(Vm, map_put, [once, k, w])).

deleted(Vm) ->
    {ok, Pid} = call(Vm, new_map, [deleted_map]),
    ok = call(Vm, map_put, [deleted_map, k, v]),
    ?assertEqual(ok, call(Vm, delete_map, [deleted_map])),
    ?assertEqual({error, no_such_map}, call(Vm, map_get, [deleted_map, k])),
    ?assertEqual({error, no_such_map}, call(Vm, map_put, [deleted_map, k, v])),
    ?assertNot(test_vm:call(Vm, erlang, is_process_alive, [Pid])),
    {ok, _} = call(Vm, new_map, [deleted_map]),
    ?assertEqual([], call(Vm, map_to_list, [deleted_map])),
    ?assertEqual(ok, call(Vm, map_put, [deleted_map, k, v])),
    ?assertEqual({ok, v}, call(Vm, map_get, [deleted_map, k])).

validators(Vm) ->
    {ok, _} = call(Vm, new_map, [small, #{validator => {?MODULE, is_small}}]),
    ?assertEqual(ok, call(Vm, map_put, [small, k, 9])),
    ?assertEqual({error, invalid_value}, call(Vm, map_put, [small, k, 10])),
    ?assertEqual({ok, 9}, call(Vm, map_get, [small, k])),
    {ok, _} = call(Vm, new_map, [broken, #{validator => {?MODULE, crashes}}]),
    ?assertEqual({error, invalid_value}, call(Vm, map_put, [broken, k, 1])),
    {ok, _} = call(Vm, new_map, [with_fun, #{validator => fun ?MODULE:is_small/1}]),
    ?assertEqual({error, invalid_value}, call(Vm, map_put, [with_fun, k, large])),
    ?assertEqual(ok, call(Vm, map_put, [with_fun, k, 1])).

too_large(Vm) ->
    {ok, _} = call(Vm, new_map, [large]),
    {ok, Document} = file:read_file(filename:join(test_os:source_root(), "docs/concepts/maps.md")),
    {match, [KiB]} = re:run(Document, "One entry may have ([0-9]+) KiB", [{capture, all_but_first, list}]),
    %% four bytes for the key, six for the binary's header
    Max = list_to_integer(KiB) * 1024 - 4 - 6,
    ?assertEqual({error, too_large}, call(Vm, map_put, [large, k, binary:copy(<<0>>, Max + 1)])),
    ?assertEqual(not_found, call(Vm, map_get, [large, k])),
    ?assertEqual(ok, call(Vm, map_put, [large, k, binary:copy(<<0>>, Max)])),
    Put = fun() -> barrel_p2p:map_put(large, k, binary:copy(<<0>>, 100 bsl 20)) end,
    Encoders = [{Module, encode, 1} || Module <- [barrel_p2p_canonical, barrel_p2p_term]],
    ?assertEqual({{error, too_large}, []}, test_vm:call(Vm, test_calls, during, [Put, Encoders])).

%% Compares docs/concepts/maps.md with the Rust constants, because filling a map takes too long.
the_limits_of_a_map_are_those_of_the_gossip_test() ->
    File = fun(Name) ->
        {ok, Text} = file:read_file(filename:join(test_os:source_root(), Name)),
        Text
    end,
    Rust = File("native/barrel_ormap/src/map/config.rs"),
    ?assertMatch({match, _}, re:run(Rust, "max_entries: 1_000_000,")),
    ?assertMatch({match, _}, re:run(Rust, "max_bytes: 256 \\* 1024 \\* 1024,")),
    ?assertMatch({match, _}, re:run(File("docs/concepts/maps.md"), "a million values, or 256 MiB")).

events(Vm) ->
    {ok, _} = call(Vm, new_map, [watched]),
    Events = new_events(Vm),
    Relay = test_vm:call(Vm, ?MODULE, relay, [watched, Events]),
    ok = call(Vm, subscribe_map, [watched, Relay]),
    ok = call(Vm, map_put, [watched, a, 1]),
    ok = call(Vm, map_put, [watched, a, 1]),
    ok = call(Vm, map_put, [watched, a, 2]),
    ok = call(Vm, map_remove, [watched, b]),
    ok = call(Vm, map_remove, [watched, a]),
    await_events(Vm, Events, [{put, a, 1}, {put, a, 2}, {remove, a}]),
    ok = call(Vm, unsubscribe_map, [watched, Relay]),
    ok = call(Vm, unsubscribe_map, [watched, Relay]),
    ok = call(Vm, map_put, [watched, a, 3]),
    ok = call(Vm, subscribe_map, [watched, Relay]),
    ok = call(Vm, map_put, [watched, a, 4]),
    await_events(Vm, Events, [{put, a, 1}, {put, a, 2}, {remove, a}, {put, a, 4}]).

dead_subscriber(Vm) ->
    {ok, _} = call(Vm, new_map, [unwatched]),
    Relay = test_vm:call(Vm, ?MODULE, relay, [unwatched, new_events(Vm)]),
    ?assertEqual([Relay], test_vm:call(Vm, barrel_p2p_map_sup, subscribers, [unwatched])),
    true = test_vm:call(Vm, erlang, exit, [Relay, kill]),
    await(fun() -> test_vm:call(Vm, barrel_p2p_map_sup, subscribers, [unwatched]) =:= [] end).

process_dies(Vm) ->
    {ok, Pid} = call(Vm, new_map, [restarted, #{validator => {?MODULE, is_small}}]),
    %% enough for several replay batches
    Keys = lists:seq(1, 2500),
    ok = test_vm:call(Vm, lists, foreach, [fun_put(restarted, 7), Keys]),
    Events = new_events(Vm),
    Relay = test_vm:call(Vm, ?MODULE, relay, [restarted, Events]),
    %% corrupt the table, to check that the replay repairs it
    {ok, Table, read} = test_vm:call(Vm, barrel_p2p_map_sup, find_table, [restarted]),
    true = test_vm:call(Vm, ets, insert, [Table, {not_there, 1}]),
    true = test_vm:call(Vm, ets, delete, [Table, 2000]),
    true = test_vm:call(Vm, erlang, exit, [Pid, kill]),
    await_events(Vm, Events, [{put, 2000, 7}, {remove, not_there}]),
    ?assertEqual([{K, 7} || K <- Keys], lists:sort(call(Vm, map_to_list, [restarted]))),
    ?assertEqual({error, invalid_value}, call(Vm, map_put, [restarted, k, 10])),
    ?assertEqual(ok, call(Vm, map_put, [restarted, 1, 8])),
    await_events(Vm, Events, [{put, 2000, 7}, {remove, not_there}, {put, 1, 8}]),
    {ok, New} = call(Vm, new_map, [restarted]),
    ?assertNotEqual(Pid, New),
    true = test_vm:call(Vm, erlang, exit, [Relay, kill]).

%% The gossip node restarts too. A map with `persist' gets its entries back from the disk.
gossip_dies(Vm) ->
    {ok, Pid} = call(Vm, new_map, [durable, #{persist => true}]),
    ok = call(Vm, map_put, [durable, k, v]),
    true = test_vm:call(Vm, erlang, exit, [test_vm:call(Vm, erlang, whereis, [barrel_p2p_gossip]), kill]),
    await(fun() ->
        call(Vm, map_put, [durable, l, w]) =:= ok andalso call(Vm, map_get, [durable, k]) =:= {ok, v}
    end),
    ?assertEqual({ok, Pid}, call(Vm, new_map, [durable])),
    ?assertEqual([{k, v}, {l, w}], lists:sort(call(Vm, map_to_list, [durable]))),
    ok = test_vm:call(Vm, application, stop, [barrel_p2p]),
    {ok, _} = test_vm:call(Vm, application, ensure_all_started, [barrel_p2p]),
    {ok, _} = call(Vm, new_map, [durable, #{persist => true}]),
    ?assertEqual([{k, v}, {l, w}], lists:sort(call(Vm, map_to_list, [durable]))).

%% More entries than fit into one replay batch.
file_at_start(Vm) ->
    {ok, _} = call(Vm, new_map, [configured, #{persist => true}]),
    All = [{K, K} || K <- lists:seq(1, 6000)],
    [ok] = write_at_once(Vm, 60, fun(N) -> [barrel_p2p:map_put(configured, K, K) || K <- lists:seq(N, 6000, 60)] end),
    ok = test_vm:call(Vm, application, set_env, [barrel_p2p, replicated_maps, [{configured, #{persist => true}}]]),
    StartAndRead = fun() ->
        ok = application:stop(barrel_p2p),
        ok = application:start(barrel_p2p),
        {[barrel_p2p:map_get(configured, K) || K <- [6000, 6001]], barrel_p2p:map_to_list(configured)}
    end,
    {Found, Entries} = test_vm:call(Vm, erlang, apply, [StartAndRead, []]),
    ?assertEqual({[{ok, 6000}, not_found], All}, {Found, lists:sort(Entries)}),
    ok = test_vm:call(Vm, application, unset_env, [barrel_p2p, replicated_maps]),
    ok = call(Vm, delete_map, [configured]).

%% The validator blocks the map's process.
slow_file(Vm) ->
    {ok, _} = call(Vm, new_map, [slow, #{persist => true}]),
    ok = call(Vm, map_put, [slow, k, v]),
    ok = test_vm:call(Vm, application, stop, [barrel_p2p]),
    {ok, _} = test_vm:call(Vm, application, ensure_all_started, [barrel_p2p]),
    Open = fun() ->
        Gate = spawn(fun() -> receive open -> ok end end),
        true = register(gate, Gate),
        spawn(fun() -> {ok, _} = barrel_p2p:new_map(slow, #{persist => true, validator => {?MODULE, waits_for_gate}}) end),
        Gate
    end,
    Gate = test_vm:call(Vm, erlang, apply, [Open, []]),
    await(fun() -> test_vm:call(Vm, barrel_p2p_map_sup, find, [slow]) =/= error end),
    ?assertMatch({error, {disk, _}}, call(Vm, map_get, [slow, k])),
    ?assertEqual(ok, test_vm:call(Vm, barrel_p2p_map_sup, await_files, [50])),
    ?assertMatch({error, {disk, _}}, call(Vm, map_get, [slow, unknown])),
    open = test_vm:call(Vm, erlang, send, [Gate, open]),
    ?assertMatch({ok, _}, call(Vm, new_map, [slow])),
    ?assertEqual({ok, v}, call(Vm, map_get, [slow, k])),
    ?assertEqual(not_found, call(Vm, map_get, [slow, unknown])).

%% The map is not in the configuration, and must survive anyway.
others_die(Vm) ->
    {ok, Pid} = call(Vm, new_map, [kept, #{persist => true}]),
    ok = call(Vm, map_put, [kept, k, v]),
    Whereis = fun(Name) -> test_vm:call(Vm, erlang, whereis, [Name]) end,
    Die = fun(Name) ->
        Gossip = Whereis(barrel_p2p_gossip),
        true = test_vm:call(Vm, erlang, exit, [Whereis(Name), kill]),
        await(fun() -> not lists:member(Whereis(barrel_p2p_gossip), [Gossip, undefined]) end)
    end,
    lists:foreach(Die, [barrel_p2p_events, barrel_p2p_plumtree, barrel_p2p_registry]),
    ?assertEqual({ok, Pid}, call(Vm, new_map, [kept])),
    await(fun() -> call(Vm, map_put, [kept, l, w]) =:= ok end),
    ?assertEqual([{k, v}, {l, w}], lists:sort(call(Vm, map_to_list, [kept]))).

concurrent_writes(Vm) ->
    {ok, _} = call(Vm, new_map, [busy, #{persist => true}]),
    Write = fun(N) -> [barrel_p2p:map_put(busy, {N, K}, K) || K <- lists:seq(1, 50)] end,
    ?assertEqual([ok], write_at_once(Vm, 40, Write)),
    ?assertEqual(2000, length(call(Vm, map_keys, [busy]))).

%%%===================================================================
%%% Internal
%%%===================================================================

call(Vm, Function, Arguments) ->
    peer:call(Vm, barrel_p2p, Function, Arguments, ?WAIT_MS).

fun_put(Map, Value) ->
    fun(Key) -> ok = barrel_p2p:map_put(Map, Key, Value) end.

%% Runs `Write(N)' in `Writers' concurrent processes and returns the distinct results.
write_at_once(Vm, Writers, Write) ->
    Run = fun() ->
        Monitors = [spawn_monitor(fun() -> exit({done, Write(N)}) end) || N <- lists:seq(1, Writers)],
        lists:usort(lists:append([receive {'DOWN', M, process, P, {done, R}} -> R end || {P, M} <- Monitors]))
    end,
    test_vm:call(Vm, erlang, apply, [Run, []]).

%% Creates a table that outlives the calling process.
new_events(Vm) ->
    Make = fun() ->
        Caller = self(),
        spawn(fun() ->
            Caller ! {table, ets:new(events, [ordered_set, public])},
            receive
                never -> ok
            end
        end),
        receive
            {table, Table} -> Table
        end
    end,
    test_vm:call(Vm, erlang, apply, [Make, []]).

await_events(Vm, Events, Expected) ->
    Received = fun() -> [Event || {_, Event} <- test_vm:call(Vm, ets, tab2list, [Events])] end,
    await(fun() -> length(Received()) >= length(Expected) end),
    ?assertEqual(Expected, Received()).

%% Polls a condition for which there is no message to wait for.
await(Condition) ->
    await(Condition, erlang:monotonic_time(millisecond) + ?WAIT_MS).

await(Condition, Until) ->
    case Condition() of
        true ->
            ok;
        false ->
            ?assert(erlang:monotonic_time(millisecond) < Until),
            receive
            after 20 -> await(Condition, Until)
            end
    end.

start_vm() ->
    Name = lists:concat(["barrel_p2p_map_", os:getpid(), "_", erlang:unique_integer([positive])]),
    Dir = filename:join(os:getenv("TMPDIR", "/tmp"), Name),
    ok = filelib:ensure_dir(filename:join(Dir, "x")),
    Settings = lists:append([
        ["-barrel_p2p", Key, lists:flatten(io_lib:format("\"~ts\"", [filename:join(Dir, Key)]))]
     || Key <- ["discovery_dir", "auth_key_dir", "quic_cert_dir", "barrel_p2p_map_data_dir"]
    ]),
    Paths = [filename:absname(filename:dirname(code:which(Module))) || Module <- [barrel_p2p_map, ?MODULE]],
    {ok, Vm, _} = peer:start(test_vm:options(#{
        args => lists:append([["-pa", Path] || Path <- Paths]) ++ Settings
    })),
    {ok, _} = test_vm:call(Vm, application, ensure_all_started, [barrel_p2p]),
    put(dir, Dir),
    Vm.

stop_vm(Vm) ->
    peer:stop(Vm),
    file:del_dir_r(get(dir)).
