%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Services on a single node, with the real native library.
-module(barrel_p2p_registry_tests).

-include_lib("eunit/include/eunit.hrl").
-include("barrel_p2p.hrl").

%% Callbacks of the gen_server, gen_statem and supervisor that test `via' names
-export([init/1, handle_call/3, handle_cast/2, callback_mode/0, ready/3, start_server/1]).

-define(WAIT_MS, 10000).

registry_test_() ->
    Cases = [
        fun a_name_is_found_when_the_call_returns/0,
        fun a_name_is_unique_per_node/0,
        fun only_processes_of_this_node_are_registered/0,
        fun only_pids_can_register_and_subscribe/0,
        fun retries_must_be_a_non_negative_integer/0,
        {timeout, 60, fun name_and_meta_have_a_size_limit/0},
        fun meta_is_updated/0,
        fun any_term_is_a_name/0,
        {timeout, 120, fun a_node_has_as_many_services_as_documented/0},
        {timeout, 60, fun services_of_a_node_take_as_many_bytes_as_documented/0},
        fun negative_zero_is_zero_in_a_name/0,
        fun an_exit_removes_all_names_of_the_process/0,
        fun the_name_of_a_dead_process_can_be_registered_at_once/0,
        fun thousands_of_processes_register_concurrently/0,
        fun writes_to_one_name_keep_their_order/0,
        fun a_subscriber_gets_only_matching_events/0,
        fun a_subscriber_gets_each_event_once_until_it_unsubscribes/0,
        fun a_repeated_filter_changes_nothing/0,
        fun watchers_of_other_names_cost_a_change_nothing/0,
        fun a_retry_waits_for_a_registration/0,
        fun a_retry_times_out/0,
        fun a_gen_server_has_a_name/0,
        fun a_gen_statem_has_a_name/0,
        fun a_child_that_is_restarted_keeps_its_name/0,
        fun sending_to_an_unknown_name_is_an_error/0,
        fun services_survive_a_crash_of_the_gossip_process/0,
        fun a_write_is_retried_when_the_old_gossip_process_exits_late/0,
        fun services_survive_a_crash_of_the_registry/0,
        fun a_new_gossip_node_gets_all_services/0,
        fun changes_wait_for_a_write_that_has_no_credit/0
    ],
    {foreach, fun start/0, fun stop/1, Cases}.

a_name_is_found_when_the_call_returns() ->
    ok = barrel_p2p:register_service(name, #{v => 1}),
    ?assertEqual({ok, self()}, barrel_p2p:whereis_service(name)),
    ?assertEqual({ok, self()}, barrel_p2p:lookup_local(name)),
    ?assertEqual(self(), barrel_p2p:whereis_name(name)),
    Entry = #service_entry{name = name, pid = self(), node = node(), meta = #{v => 1}},
    ?assertEqual({ok, [Entry]}, barrel_p2p:lookup(name)),
    ?assertEqual([name], barrel_p2p:list_services()),
    ok = barrel_p2p:unregister_service(name),
    ?assertEqual({error, not_found}, barrel_p2p:whereis_service(name)),
    ?assertEqual({error, not_found}, barrel_p2p:lookup_local(name)),
    ?assertEqual({error, not_found}, barrel_p2p:lookup(name)),
    ?assertEqual(undefined, barrel_p2p:whereis_name(name)),
    ?assertEqual(ok, barrel_p2p:unregister_service(name)).

a_name_is_unique_per_node() ->
    ok = barrel_p2p:register_service(name),
    ?assertEqual({error, already_registered}, barrel_p2p:register_service(name)),
    ?assertEqual(no, barrel_p2p:register_name(name, self())),
    ok = barrel_p2p:unregister_name(name),
    ?assertEqual(yes, barrel_p2p:register_name(name, self())).

only_processes_of_this_node_are_registered() ->
    Pid = binary_to_term(<<131, 88, 119, 7, "a@there", 1:32, 0:32, 1:32>>),
    ?assertEqual({error, not_local}, barrel_p2p:register_service(name, Pid, #{})).

only_pids_can_register_and_subscribe() ->
    Registry = whereis(barrel_p2p_registry),
    ?assertError(function_clause, barrel_p2p:register_service(name, a_name, #{})),
    ?assertError(function_clause, barrel_p2p:register_name(name, a_name)),
    ?assertError(function_clause, barrel_p2p:subscribe_services(a_name)),
    ?assertError(function_clause, barrel_p2p:subscribe(a_name)),
    ?assertEqual({error, not_found}, barrel_p2p:lookup(name)),
    ?assertEqual(Registry, whereis(barrel_p2p_registry)).

retries_must_be_a_non_negative_integer() ->
    Registry = whereis(barrel_p2p_registry),
    [?assertError(function_clause, barrel_p2p:whereis_service(name, #{retries => N})) || N <- [0.5, -1, infinity]],
    Test = self(),
    spawn(fun() -> Test ! {found, barrel_p2p:whereis_service(name, #{retries => 1 bsl 70})} end),
    await(fun() -> is_waiting(name) end),
    ok = barrel_p2p:register_service(name),
    receive
        {found, Found} -> ?assertEqual({ok, self()}, Found)
    end,
    ?assertEqual(Registry, whereis(barrel_p2p_registry)).

name_and_meta_have_a_size_limit() ->
    %% the limit is 61,440 bytes encoded; the binary's header and the empty map take six bytes each
    Max = binary:copy(<<0>>, 61440 - 6 - 6),
    ?assertEqual(ok, barrel_p2p:register_service(Max)),
    ?assertEqual(ok, barrel_p2p:unregister_service(Max)),
    ?assertEqual({error, too_large}, barrel_p2p:register_service(<<Max/binary, 0>>)),
    ?assertEqual({error, too_large}, barrel_p2p:register_service(name, #{v => Max})),
    ?assertEqual({error, too_large}, barrel_p2p:register_service(<<0:(100 bsl 23)>>)),
    ok = barrel_p2p:register_service(name, #{v => 1}),
    ?assertEqual({error, too_large}, barrel_p2p:update_service(name, #{v => Max})),
    ?assertMatch({ok, [#service_entry{meta = #{v := 1}}]}, barrel_p2p:lookup(name)).

meta_is_updated() ->
    ?assertEqual({error, not_found}, barrel_p2p:update_service(name, #{})),
    ok = barrel_p2p:register_service(name, #{v => 1}),
    ok = barrel_p2p:subscribe_services(),
    ok = barrel_p2p:update_service(name, #{v => 2}),
    ok = barrel_p2p:update_service(name, #{v => 2}),
    ?assertMatch({ok, [#service_entry{meta = #{v := 2}}]}, barrel_p2p:lookup(name)),
    ?assertEqual([{service_updated, name, node()}], events()).

any_term_is_a_name() ->
    Names = [
        1, 1.0, -0.5, 1 bsl 100, <<>>, <<1:3>>, "text", [], {}, #{}, #{a => #{b => [c]}}, maps:from_list([{N, N} || N <- lists:seq(1, 100)]),
        self(), make_ref(), fun lists:map/2, fun() -> a_closure end, hd(erlang:ports())
    ],
    [?assertEqual(ok, barrel_p2p:register_service(Name), Name) || Name <- Names],
    [?assertEqual({ok, self()}, barrel_p2p:whereis_service(Name), Name) || Name <- Names],
    %% 1 and 1.0 sort alike, in either order
    ?assertEqual(maps:from_keys(Names, []), maps:from_keys(barrel_p2p:list_services(), [])),
    [?assertEqual(ok, barrel_p2p:unregister_service(Name), Name) || Name <- Names],
    ?assertEqual([], barrel_p2p:list_services()).

a_node_has_as_many_services_as_documented() ->
    ?assertEqual(maps:get(max_names, barrel_p2p_config:defaults()), documented("`max_names` \\| ([0-9,]+), of")),
    %% The last writes wait for their results one by one, so a single join takes most of that room.
    Max = test_groups:room() - 10000,
    Register = fun(Name) -> barrel_p2p:register_service(Name) end,
    Holder = spawn_idle(),
    %% Each call blocks until it is written, so 100 processes share the work.
    Share = fun(First) -> [ok = barrel_p2p:register_service(N, Holder, #{}) || N <- lists:seq(First, Max - 1, 100)] end,
    Callers = [
        spawn_monitor(fun() ->
            _ = Share(First),
            exit(registered)
        end)
     || First <- lists:seq(1, 100)
    ],
    _ = [
        receive
            {'DOWN', Monitor, process, Pid, Reason} -> ?assertEqual(registered, Reason)
        end
     || {Pid, Monitor} <- Callers
    ],
    ?assertEqual(Max - 1, length(barrel_p2p:list_services())),
    {ok, _} = barrel_p2p_pg:start(s),
    ok = barrel_p2p_pg:join(s, g, lists:duplicate(10000, Holder)),
    ?assertEqual(ok, Register(last)),
    ?assertEqual({error, full}, Register(one_more)),
    ?assertEqual({error, not_found}, barrel_p2p:lookup(one_more)),
    ?assertEqual(ok, barrel_p2p:update_service(last, #{v => 1})),
    ok = barrel_p2p:unregister_service(last),
    ?assertEqual(ok, Register(one_more)).

services_of_a_node_take_as_many_bytes_as_documented() ->
    MiB = (barrel_p2p_config:get(max_names) * documented("of ([0-9]+) bytes on average")) bsr 20,
    KiB = documented("in the external term format \\| ([0-9]+) KiB \\|"),
    Meta = #{v => binary:copy(<<0>>, KiB * 1024 - 100)},
    Fill = fun Fill(N) ->
        case barrel_p2p:register_service(N, self(), Meta) of
            ok -> Fill(N + 1);
            {error, full} -> N
        end
    end,
    Registered = Fill(0),
    ?assert(abs(Registered * KiB - MiB * 1024) < 2 * KiB),
    ?assertEqual({error, full}, barrel_p2p:register_service(one_more, self(), Meta)).

documented(Pattern) ->
    {ok, Text} = file:read_file(filename:join(test_os:source_root(), "docs/concepts/services.md")),
    {match, [Number]} = re:run(Text, Pattern, [{capture, all_but_first, list}]),
    list_to_integer(lists:filter(fun(C) -> C =/= $, end, Number)).

negative_zero_is_zero_in_a_name() ->
    Negative = binary_to_term(<<131, 104, 1, 70, 1:1, 0:63>>),
    ok = barrel_p2p:subscribe_services(self(), {name, Negative}),
    ok = barrel_p2p:register_service(Negative),
    ?assertEqual({service_registered, {0.0}, node()}, event()),
    ?assertEqual({error, already_registered}, barrel_p2p:register_service({0.0})),
    [?assertEqual({ok, self()}, barrel_p2p:whereis_service(Name)) || Name <- [{0.0}, Negative]],
    ok = barrel_p2p:update_service(Negative, #{v => 1}),
    ?assertMatch({ok, [#service_entry{meta = #{v := 1}}]}, barrel_p2p:lookup({0.0})),
    ok = barrel_p2p:unregister_service(Negative),
    ?assertEqual({error, not_found}, barrel_p2p:lookup({0.0})).

an_exit_removes_all_names_of_the_process() ->
    Pid = spawn_idle(),
    [ok = barrel_p2p:register_service(Name, Pid, #{}) || Name <- [one, two]],
    ok = barrel_p2p:register_service(other),
    ok = barrel_p2p:subscribe_services(),
    exit(Pid, {a, reason}),
    Reasons = [{service_down, Name, node(), {a, reason}} || Name <- [one, two]],
    ?assertEqual(Reasons, lists:sort([event(), event()])),
    ?assertEqual([other], barrel_p2p:list_services()),
    ok = barrel_p2p:register_service(one),
    ?assertEqual({service_registered, one, node()}, event()).

%% A supervisor may handle an exit before the registry does.
the_name_of_a_dead_process_can_be_registered_at_once() ->
    ok = sys:suspend(barrel_p2p_registry),
    Pid = spawn_idle(),
    Test = self(),
    Register = fun(P) -> spawn(fun() -> Test ! {P, barrel_p2p:register_service(name, P, #{})} end) end,
    Register(Pid),
    ok = sys:resume(barrel_p2p_registry),
    receive
        {Pid, First} -> ?assertEqual(ok, First)
    end,
    ok = sys:suspend(barrel_p2p_registry),
    %% queue a request ahead of the 'DOWN' message
    Next = spawn_idle(),
    Register(Next),
    await(fun() ->
        {messages, Messages} = process_info(whereis(barrel_p2p_registry), messages),
        lists:keymember('$gen_call', 1, Messages)
    end),
    Monitor = erlang:monitor(process, Pid),
    exit(Pid, kill),
    receive
        {'DOWN', Monitor, process, Pid, killed} -> ok
    end,
    ok = sys:resume(barrel_p2p_registry),
    receive
        {Next, Second} -> ?assertEqual(ok, Second)
    end,
    ?assertEqual({ok, Next}, barrel_p2p:whereis_service(name)).

thousands_of_processes_register_concurrently() ->
    Numbers = lists:seq(1, 5000),
    Register = fun(N) -> exit({result, barrel_p2p:register_service({service, N}, whereis(barrel_p2p_sup), #{n => N})}) end,
    Writers = [spawn_monitor(fun() -> Register(N) end) || N <- Numbers],
    Results = [
        receive
            {'DOWN', Monitor, process, Pid, {result, Result}} -> Result
        end
     || {Pid, Monitor} <- Writers
    ],
    ?assertEqual([ok], lists:usort(Results)),
    ?assertEqual([{service, N} || N <- Numbers], barrel_p2p:list_services()).

writes_to_one_name_keep_their_order() ->
    ok = barrel_p2p:subscribe_services(),
    Key = barrel_p2p_canonical:encode(name),
    Requests = [
        {register, name, Key, self(), #{n => 1}},
        {update, name, Key, #{n => 2}},
        {unregister, name},
        {register, name, Key, self(), #{n => 3}}
    ],
    Sent = [gen_server:send_request(barrel_p2p_registry, Request) || Request <- Requests],
    ?assertEqual([{reply, ok} || _ <- Sent], [gen_server:receive_response(Id, ?WAIT_MS) || Id <- Sent]),
    ?assertMatch({ok, [#service_entry{meta = #{n := 3}}]}, barrel_p2p:lookup(name)),
    Expected = [service_registered, service_updated, service_unregistered, service_registered],
    ?assertEqual([{Kind, name, node()} || Kind <- Expected], events()).

a_subscriber_gets_only_matching_events() ->
    ok = barrel_p2p:subscribe_services(self(), {name, {cart, 1}}),
    ok = barrel_p2p:subscribe_services(self(), {match, {order, '_'}}),
    [ok = barrel_p2p:register_service(Name) || Name <- [{cart, 1}, {cart, 2}, {order, 1}, other]],
    ?assertEqual([{service_registered, Name, node()} || Name <- [{cart, 1}, {order, 1}]], events()).

a_subscriber_gets_each_event_once_until_it_unsubscribes() ->
    ok = barrel_p2p:subscribe_services(),
    ok = barrel_p2p:subscribe_services(self(), {name, name}),
    ok = barrel_p2p:subscribe_services(),
    ok = barrel_p2p:register_service(name),
    ?assertEqual([{service_registered, name, node()}], events()),
    ok = barrel_p2p:unsubscribe_services(),
    ok = barrel_p2p:unregister_service(name),
    ?assertEqual([], events()).

watchers_of_other_names_cost_a_change_nothing() ->
    Before = test_state:get(barrel_p2p_registry, watchers),
    Watchers = [spawn(timer, sleep, [infinity]) || _ <- lists:seq(1, 2000)],
    Watch = fun(Pid) ->
        ok = barrel_p2p:subscribe_services(Pid, {name, Pid}),
        ok = barrel_p2p:subscribe_services(Pid, {match, {room, '_'}})
    end,
    lists:foreach(Watch, Watchers),
    {reductions, First} = process_info(whereis(barrel_p2p_registry), reductions),
    lists:foreach(fun(Name) -> ok = barrel_p2p:register_service(Name) end, lists:seq(1, 100)),
    {reductions, Last} = process_info(whereis(barrel_p2p_registry), reductions),
    ?assertMatch(Each when Each < length(Watchers), (Last - First) div 100),
    lists:foreach(fun barrel_p2p:unsubscribe_services/1, Watchers),
    ?assertEqual(Before, test_state:get(barrel_p2p_registry, watchers)),
    lists:foreach(fun(Pid) -> exit(Pid, kill) end, Watchers).

a_repeated_filter_changes_nothing() ->
    Filters = [all, {name, name}, {match, {order, '_'}}, {match, {cart, '_'}}],
    Subscribe = fun() -> [ok = barrel_p2p:subscribe_services(self(), Filter) || Filter <- Filters] end,
    %% the reply shows that the gossip node has started
    ok = barrel_p2p:register_service(name),
    _ = Subscribe(),
    Once = sys:get_state(barrel_p2p_registry),
    _ = Subscribe(),
    ?assertEqual(Once, sys:get_state(barrel_p2p_registry)).

a_retry_waits_for_a_registration() ->
    Test = self(),
    spawn(fun() -> Test ! {found, barrel_p2p:whereis_service(late, #{retries => 100})} end),
    await(fun() -> is_waiting(late) end),
    ok = barrel_p2p:register_service(late),
    receive
        {found, Found} -> ?assertEqual({ok, self()}, Found)
    end,
    ?assertNot(is_waiting(late)).

a_retry_times_out() ->
    ?assertEqual({error, not_found}, barrel_p2p:whereis_service(never, #{retries => 1})),
    ?assertNot(is_waiting(never)).

a_gen_server_has_a_name() ->
    {ok, Pid} = start_server({cart, 1}),
    ?assertEqual({error, {already_started, Pid}}, start_server({cart, 1})),
    ?assertEqual(Pid, gen_server:call({via, barrel_p2p, {cart, 1}}, who)),
    ok = gen_server:stop({via, barrel_p2p, {cart, 1}}),
    ?assertExit({noproc, _}, gen_server:call({via, barrel_p2p, unknown}, who)).

a_gen_statem_has_a_name() ->
    {ok, Pid} = gen_statem:start({via, barrel_p2p, statem}, ?MODULE, statem, []),
    ?assertEqual(Pid, gen_statem:call({via, barrel_p2p, statem}, who)),
    ok = gen_statem:stop({via, barrel_p2p, statem}).

a_child_that_is_restarted_keeps_its_name() ->
    {ok, Sup} = supervisor:start_link({via, barrel_p2p, sup}, ?MODULE, sup),
    ?assertEqual(Sup, barrel_p2p:whereis_name(sup)),
    ok = barrel_p2p:subscribe_services(self(), {name, child}),
    First = barrel_p2p:whereis_name(child),
    exit(First, kill),
    ?assertEqual({service_down, child, node(), killed}, normalized(event())),
    ?assertEqual({service_registered, child, node()}, event()),
    ?assertNotEqual(First, gen_server:call({via, barrel_p2p, child}, who)),
    unlink(Sup),
    ok = gen_server:stop(Sup).

sending_to_an_unknown_name_is_an_error() ->
    ?assertError({badarg, {unknown, message}}, barrel_p2p:send(unknown, message)),
    ok = barrel_p2p:register_service(me),
    Self = self(),
    ?assertEqual(Self, barrel_p2p:send(me, message)),
    receive
        message -> ok
    end.

services_survive_a_crash_of_the_gossip_process() ->
    ok = barrel_p2p:register_service(before, #{v => 1}),
    ok = barrel_p2p:subscribe_services(),
    exit(whereis(barrel_p2p_gossip), kill),
    %% barrel_p2p_gossip may not have restarted yet
    ok = barrel_p2p:register_service('after'),
    ?assertEqual(['after', before], barrel_p2p:list_services()),
    ok = barrel_p2p:update_service(before, #{v => 2}),
    ?assertMatch({ok, [#service_entry{meta = #{v := 2}}]}, barrel_p2p:lookup(before)),
    ?assertEqual([{service_registered, 'after', node()}, {service_updated, before, node()}], events()).

services_survive_a_crash_of_the_registry() ->
    Pid = spawn_idle(),
    ok = barrel_p2p:register_service(name, Pid, #{}),
    Old = whereis(barrel_p2p_registry),
    exit(Old, kill),
    await(fun() -> not lists:member(whereis(barrel_p2p_registry), [Old, undefined]) end),
    ?assertEqual({error, already_registered}, barrel_p2p:register_service(name)),
    ok = barrel_p2p:subscribe_services(),
    exit(Pid, over),
    ?assertEqual({service_down, name, node(), over}, event()).

a_write_is_retried_when_the_old_gossip_process_exits_late() ->
    ok = supervisor:terminate_child(barrel_p2p_sup, barrel_p2p_gossip),
    Former = spawn_idle(),
    true = register(barrel_p2p_gossip, Former),
    ok = test_groups:revoke_credit(),
    {_, Monitor} = spawn_monitor(fun() -> exit(barrel_p2p:register_service(name)) end),
    Writers = fun() -> [Pid || {'$gen_call', {Pid, _}, _} <- element(2, process_info(Former, messages))] end,
    await(fun() -> Writers() =:= [whereis(barrel_p2p_entries)] end),
    true = unregister(barrel_p2p_gossip),
    {ok, _} = supervisor:restart_child(barrel_p2p_sup, barrel_p2p_gossip),
    await(fun() -> handle() =/= undefined end),
    _ = sys:get_state(barrel_p2p_registry),
    true = exit(Former, kill),
    receive
        {'DOWN', Monitor, process, _, Answer} -> ?assertEqual(ok, Answer)
    end.

%% The new gossip node starts empty.
a_new_gossip_node_gets_all_services() ->
    [ok = barrel_p2p:register_service({service, N}) || N <- lists:seq(1, 10)],
    ok = barrel_p2p:subscribe_services(),
    Old = handle(),
    ok = gen_server:cast(barrel_p2p_gossip, {endpoint, closed}),
    ok = test_groups:kill(whereis(barrel_p2p_gossip)),
    %% without credit the call returns only when a gossip node has the entry
    ok = test_groups:revoke_credit(),
    ok = barrel_p2p:register_service({service, 11}),
    ?assertNotEqual(Old, handle()),
    ok = barrel_p2p:unregister_service({service, 1}),
    ?assertEqual(10, length(barrel_p2p:list_services())),
    ?assertEqual([{service_registered, {service, 11}, node()}, {service_unregistered, {service, 1}, node()}], events()).

changes_wait_for_a_write_that_has_no_credit() ->
    ok = barrel_p2p:subscribe_services(),
    ok = sys:suspend(barrel_p2p_gossip),
    ok = test_groups:revoke_credit(),
    Register = {register, name, barrel_p2p_canonical:encode(name), self(), #{}},
    Requests = [Register, Register, {unregister, name}],
    Sent = [gen_server:send_request(barrel_p2p_registry, Request) || Request <- Requests],
    ?assertEqual({[], []}, {events(), barrel_p2p:list_services()}),
    ok = sys:resume(barrel_p2p_gossip),
    ?assertEqual([{reply, ok}, {reply, {error, already_registered}}, {reply, ok}], [gen_server:receive_response(Id, ?WAIT_MS) || Id <- Sent]),
    ?assertEqual([{service_registered, name, node()}, {service_unregistered, name, node()}], events()).

%%%===================================================================
%%% Callbacks
%%%===================================================================

start_server(Name) ->
    gen_server:start_link({via, barrel_p2p, Name}, ?MODULE, server, []).

init(server) ->
    {ok, state};
init(statem) ->
    {ok, ready, data};
init(sup) ->
    {ok, {#{}, [#{id => child, start => {?MODULE, start_server, [child]}}]}}.

handle_call(who, _From, State) ->
    {reply, self(), State}.

handle_cast(_Message, State) ->
    {noreply, State}.

callback_mode() ->
    state_functions.

ready({call, From}, who, Data) ->
    {keep_state, Data, {reply, From, self()}}.

%%%===================================================================
%%% Internal
%%%===================================================================

start() ->
    test_groups:start().

stop(Sup) ->
    ok = test_groups:stop(Sup),
    _ = events(0),
    ok.

spawn_idle() ->
    spawn(fun() ->
        receive
            never -> ok
        end
    end).

event() ->
    receive
        {barrel_p2p_service_event, Event} -> Event
    after ?WAIT_MS -> error(no_event)
    end.

%% Returns all events so far. The call is a barrier: its reply comes after the registry's earlier messages.
events() ->
    _ = gen_server:call(barrel_p2p_registry, barrier),
    events(0).

events(Ms) ->
    receive
        {barrel_p2p_service_event, Event} -> [Event | events(Ms)]
    after Ms -> []
    end.

%% If the child was registered again before its 'DOWN' arrived, the reason is `noproc'.
normalized({service_down, Name, Node, noproc}) -> {service_down, Name, Node, killed};
normalized(Event) -> Event.

handle() ->
    test_state:gossip_handle().

is_waiting(Name) ->
    is_map_key(Name, test_state:get(barrel_p2p_registry, waiting)).

await(Condition) ->
    true = poll(Condition, erlang:monotonic_time(millisecond) + ?WAIT_MS).

poll(Condition, Deadline) ->
    case Condition() of
        true ->
            true;
        false ->
            case erlang:monotonic_time(millisecond) < Deadline of
                true ->
                    erlang:yield(),
                    poll(Condition, Deadline);
                false ->
                    late
            end
    end.
