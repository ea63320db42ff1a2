%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A secret passes through the failures of each feature. It must then be in no log event at any
%%% level, no finding, metric or telemetry event, and no frame of the page.
-module(barrel_p2p_privacy_tests).

-include_lib("eunit/include/eunit.hrl").

%% logger handler, entity, job, replica and start function
-export([log/2, init/2, handle_call/3, format_status/1, run/3, replica_merge_custom/2, fail/1, fail/2]).

-import(test_groups, [await/1]).

-define(WAIT_MS, 30000).
-define(TEXT, "marked-secret").
-define(NUMBER, 4111111111111111).
-define(SECRET, {user, <<?TEXT>>, ?TEXT, ?NUMBER, #{<<?TEXT>> => ?NUMBER}}).

privacy_test_() ->
    Cases = [
        fun callbacks_of_entities_fail/0,
        fun the_store_of_entities_fails/0,
        fun format_status_shows_the_items_that_it_changes/0,
        fun jobs_fail/0,
        fun reminders_fail/0,
        fun children_fail/0,
        fun names_are_listed_and_in_conflict/0,
        fun a_callback_of_a_replica_fails/0,
        fun servers_of_the_library_crash/0
    ],
    Name = fun(Case) -> atom_to_list(element(2, erlang:fun_info(Case, name))) end,
    {foreach, fun start/0, fun stop/1, [{spawn, {timeout, 120, {Name(Case), Case}}} || Case <- Cases]}.

%%%===================================================================
%%% Cases
%%%===================================================================

callbacks_of_entities_fail() ->
    ok = test_entity:hook(init, fun({locked, _}, _) -> {stop, {locked, ?SECRET}}; (_, _) -> {ok, ?SECRET} end),
    Sup = supervise(entities(#{module => test_entity, store => memory})),
    Crash = fun(_From, State) -> self() ! ?SECRET, put(cache, State), fail(State) end,
    [?assertExit(_, call(?SECRET, Crash)) || _ <- [1, 2, 3]],
    ?assertExit(_, call({other, ?SECRET}, ?SECRET)),
    ?assertExit(_, call({result, ?SECRET}, fun(_From, State) -> State end)),
    ?assertExit({{start_failed, {locked, {user, <<?TEXT>>, _, _, _}}}, _}, call({locked, ?SECRET}, get)),
    ok = barrel_p2p_entity:cast(carts, {cast, ?SECRET}, fun fail/1),
    true = exit(call({killed, ?SECRET}, pid), kill),
    Id = barrel_p2p_redact:id({killed, ?SECRET}),
    await_log(["a state of an entity is lost.*key_id: ", Id, "crasher.*function_clause", "{locked,{user,"]),
    await_log(["barrel_p2p_privacy_tests.erl", barrel_p2p_redact:id(?SECRET)]),
    assert_shown([{"failing", []}, {"doctor", [#{details => true}]}]),
    assert_private([entities_failing]),
    stop_supervisor(Sup).

the_store_of_entities_fails() ->
    Sup = supervise(entities(#{module => test_entity, store => {test_entity, ets:new(store, [public])}})),
    Keys = [{cart, Number, ?SECRET} || Number <- lists:seq(1, 50)],
    [ok = call(Key, {set, {saved, ?SECRET}}) || Key <- Keys],
    ok = test_entity:hook(save, fun(Key, State) -> {error, {database, <<?TEXT>>, Key, State}} end),
    [?assertExit({{save_failed, _}, _}, call(Key, {set, {new, ?SECRET}})) || Key <- Keys],
    ok = test_entity:hook(save, fun(_Key, _State) -> {error, {database, <<?TEXT>>}} end),
    ?assertExit({{save_failed, _}, _}, call(?SECRET, {set, ?SECRET})),
    ok = test_entity:hook(load, fun fail/1),
    ?assertExit({{start_failed, {load_failed, _}}, _}, call({new, ?SECRET}, get)),
    await_log(["save_failed,{database,", "load_failed"]),
    assert_private([entity_store_fails]),
    stop_supervisor(Sup).

format_status_shows_the_items_that_it_changes() ->
    Sup = supervise(entities(#{module => ?MODULE, store => memory})),
    call(?SECRET, pid) ! {unexpected, ?SECRET},
    ?assertExit(_, call(?SECRET, {crash, ?SECRET})),
    await_log(["an entity has dropped a message", "items => 12345"]),
    assert_private([]),
    stop_supervisor(Sup).

jobs_fail() ->
    Queue = <<?TEXT>>,
    Options = #{queue => Queue, run => {?MODULE, run}, max_attempts => 1, quorum => none},
    Sup = supervise(barrel_p2p_queue:child_spec(Options)),
    Ways = [error, result, clause, throw, signal, cancel],
    [ok = barrel_p2p_queue:add(Queue, {Way, ?SECRET}, ?SECRET, #{copies => 1}) || Way <- Ways],
    await_log([["key_id: ", barrel_p2p_redact:id({Way, ?SECRET})] || Way <- Ways]),
    await_log(["{error,{declined,{user,", "reason: {obsolete,{user,", "stacktrace: .*privacy_tests,fail,1"]),
    await(fun() -> lists:member(queue_set_aside, list_findings()) end),
    IsWhole = fun
        ({_Name, #{error := _, details := Details}}) -> has_secret(maps:with([error, stacktrace], Details()));
        (_Other) -> false
    end,
    await(fun() -> length(lists:filter(IsWhole, recorded(telemetry))) =:= 5 end),
    assert_shown([{"jobs", []}, {"reminders", []}, {"doctor", [#{details => true}]}]),
    assert_private([queue_set_aside]),
    ?assert(has_secret(read_frame(details))),
    stop_supervisor(Sup).

reminders_fail() ->
    Worker = spawn(fun() -> receive {barrel_p2p_reminder, Key, Payload, _Fence} -> exit({Key, Payload}) end end),
    ok = barrel_p2p:subscribe_reminders(Worker, #{queue => crashing}),
    ok = barrel_p2p:remind(?SECRET, 0, ?SECRET, #{queue => crashing, copies => 1}),
    ok = barrel_p2p:subscribe_reminders(self(), #{queue => recurring}),
    ok = barrel_p2p:remind(?SECRET, 0, ?SECRET, #{queue => recurring, copies => 1, next => {?MODULE, fail, [?SECRET]}}),
    receive
        {barrel_p2p_reminder, Key, _Payload, Fence} -> _ = barrel_p2p:ack_reminder(Key, Fence)
    end,
    await_log(["has crashed", "the next function of a recurring reminder has failed"]),
    await(fun() -> lists:member(queue_next_failed, list_findings()) end),
    assert_private([queue_next_failed]).

children_fail() ->
    Singleton = #{name => ?SECRET, start => {?MODULE, fail, [?SECRET]}, quorum => none},
    Ring = #{ring => {ring, ?SECRET}, partitions => 2, start => {?MODULE, fail, [?SECRET]}},
    Specs = [barrel_p2p_singleton:child_spec(Singleton), barrel_p2p_shard_children:child_spec(Ring)],
    Sups = lists:map(fun supervise/1, Specs),
    await_log(["a child has failed.*singleton {user,", "a child has failed.*of ring {ring,"]),
    await(fun() -> lists:member(children_failing, list_findings()) end),
    assert_shown([{"failing", []}, {"rings", []}]),
    assert_private([children_failing]),
    lists:foreach(fun stop_supervisor/1, Sups).

names_are_listed_and_in_conflict() ->
    yes = barrel_p2p:register_name(?SECRET, self()),
    Entry = barrel_p2p_services:entry(test_groups:remote_pid(a@h, 1), #{<<"$barrel_p2p_via">> => 1 bsl 62}),
    _ = barrel_p2p_services:apply_event({service_up, <<"a@h">>, barrel_p2p_canonical:encode(?SECRET), Entry}),
    {ok, _} = barrel_p2p_pg:start(chat),
    ok = barrel_p2p_pg:join(chat, <<?TEXT>>, self()),
    {ok, _} = barrel_p2p:lead({leader, ?SECRET}),
    await(fun() -> barrel_p2p:is_leader({leader, ?SECRET}) end),
    {ok, _} = barrel_p2p:new_map(users),
    ok = barrel_p2p:map_put(users, ?SECRET, ?SECRET),
    assert_private([duplicate_names]),
    ?assertNotEqual(nomatch, string:find(read_frame(summary), "{leader,{user,'...'")),
    ?assert(has_secret(read_frame(details))).

a_callback_of_a_replica_fails() ->
    {ok, Replica} = barrel_p2p_replica:start_link(#{name => badges, callback => ?MODULE}),
    Replica ! {plumtree_broadcast, {badges, {custom, a@h, ?SECRET}}},
    await_log(["a callback of a replica failed"]),
    assert_private([]),
    gen_server:stop(Replica).

servers_of_the_library_crash() ->
    Options = #{name => ?SECRET, start => {test_counter, start_link, [fun(_, _) -> ok end, ?SECRET]}, quorum => none},
    Sup = supervise(barrel_p2p_singleton:child_spec(Options)),
    [{_, Singleton, _, _}] = supervisor:which_children(Sup),
    ok = barrel_p2p:register_service(?SECRET, self(), #{token => ?SECRET}),
    {ok, Map} = barrel_p2p:new_map(users),
    ok = barrel_p2p:map_put(users, ?SECRET, ?SECRET),
    barrel_p2p_registry ! {unexpected, ?SECRET},
    [ok = sys:terminate(Server, {broken, ?SECRET}) || Server <- [Singleton, Map, barrel_p2p_telemetry]],
    _ = spawn(barrel_p2p_backoff, delay, [1, ?SECRET]),
    await_log(["Generic server.*{broken,{user,", "child_terminated.*barrel_p2p_singleton", "Error in process"]),
    assert_private([]),
    stop_supervisor(Sup).

%%%===================================================================
%%% Callbacks
%%%===================================================================

log(Event, _Config) ->
    record(log, Event).

init(_Key, _Saved) ->
    {ok, ?SECRET}.

handle_call(pid, _From, State) -> {reply, self(), State};
handle_call({crash, Data}, _From, _State) -> fail(Data).

format_status(Status) ->
    Status#{state := #{items => 12345}}.

run({error, _}, Payload, _Info) -> {error, {declined, Payload}};
run({result, _}, Payload, _Info) -> Payload;
run({clause, _}, Payload, _Info) -> fail(Payload);
run({throw, _}, Payload, _Info) -> throw(Payload);
run({signal, _}, Payload, _Info) -> exit(self(), Payload);
run({cancel, _}, Payload, _Info) -> {cancel, {obsolete, Payload}}.

replica_merge_custom(_Name, Payload) ->
    fail(Payload).

fail(nothing) -> ok.

fail(Data, _More) -> error({failed, Data}).

%%%===================================================================
%%% Helpers
%%%===================================================================

%% The stand-in for `telemetry' records each event.
start() ->
    _ = application:load(barrel_p2p),
    ?MODULE = ets:new(?MODULE, [named_table, public, duplicate_bag]),
    Source = [
        "-module(telemetry).",
        "-export([execute/3]).",
        "execute(Name, _, Metadata) -> ets:insert(" ?MODULE_STRING ", {telemetry, {Name, Metadata}})."
    ],
    {ok, telemetry, Beam} = compile:forms(lists:map(fun parse_form/1, Source)),
    {module, telemetry} = code:load_binary(telemetry, "telemetry", Beam),
    #{level := Level} = logger:get_primary_config(),
    ok = logger:set_primary_config(level, all),
    ok = logger:set_module_level(barrel_p2p_log, all),
    ok = logger:add_handler(?MODULE, ?MODULE, #{}),
    {test_groups:start(), Level}.

stop({Sup, Level}) ->
    ok = logger:remove_handler(?MODULE),
    ok = logger:unset_module_level(barrel_p2p_log),
    ok = logger:set_primary_config(level, Level),
    ok = test_entity:unhook(),
    ok = test_groups:stop(Sup),
    await(fun() -> whereis(barrel_p2p_page_feed) =:= undefined end),
    true = code:delete(telemetry),
    _ = code:purge(telemetry),
    ets:delete(?MODULE).

parse_form(Text) ->
    {ok, Tokens, _} = erl_scan:string(Text),
    {ok, Form} = erl_parse:parse_form(Tokens),
    Form.

record(Source, Event) ->
    ets:insert(?MODULE, {Source, Event}).

recorded(Source) ->
    [Event || {_, Event} <- ets:lookup(?MODULE, Source)].

entities(Options) ->
    barrel_p2p_entity:child_spec(Options#{name => carts, partitions => 1}).

call(Key, Request) ->
    barrel_p2p_entity:call(carts, Key, Request, ?WAIT_MS).

supervise(Child) ->
    {ok, Sup} = supervisor:start_link(test_supervisor, Child),
    Sup.

stop_supervisor(Sup) ->
    gen_server:stop(Sup).

format_log() ->
    [unicode:characters_to_binary(logger_formatter:format(Event, #{single_line => true})) || Event <- recorded(log)].

await_log(Patterns) ->
    IsMissing = fun(Pattern) -> re:run(format_log(), Pattern) =:= nomatch end,
    try
        await(fun() -> not lists:any(IsMissing, Patterns) end)
    catch
        _:_ -> error({not_logged, lists:filter(IsMissing, Patterns)})
    end.

list_findings() ->
    [Id || #{id := Id} <- barrel_p2p_doctor:findings(barrel_p2p_doctor:local_facts())].

run_command(Name, Arguments) ->
    case barrel_p2p_admin_commands:run(Name, Arguments, ?WAIT_MS) of
        {slow, Work} -> Work();
        Answer -> Answer
    end.

%% Returns the first frame with findings.
read_frame(Access) ->
    Request = #{method => <<"GET">>, path => <<"/live">>, headers => []},
    {200, _, {frames, Feed}} = barrel_p2p_page:respond_mounted(Request, Access),
    Check = fun(Frame, _) ->
        case binary:match(Frame, <<"\"remedy\"">>) of
            nomatch -> {cont, none};
            _ -> {halt, Frame}
        end
    end,
    barrel_p2p_page:fold_frames(Check, none, Feed).

assert_shown(Commands) ->
    [?assert(has_secret(run_command(Name, Arguments)), Name) || {Name, Arguments} <- Commands].

assert_private(ExpectedFindings) ->
    {_, Findings} = run_command("doctor", []),
    ?assertEqual([], ExpectedFindings -- [Id || #{id := Id} <- Findings]),
    Others = [run_command("metrics", []), read_frame(summary), barrel_p2p_ready:format_reason({failing, [?SECRET]})],
    Texts = format_log(),
    Events = recorded(telemetry) ++ recorded(log),
    ?assertEqual([], lists:filter(fun has_secret/1, Findings ++ Others ++ Events ++ Texts)),
    ?assertEqual(nomatch, re:run(Texts, "FORMATTER CRASH|FORMAT ERROR|REPORT_CB")),
    ?assert(lists:keymember(barrel_p2p_crash_filter, 1, map_get(filters, logger:get_primary_config()))).

%% Searches every part of a term but the variables of a function, which no formatter prints.
has_secret(Binary) when is_binary(Binary) ->
    binary:match(Binary, [<<?TEXT>>, integer_to_binary(?NUMBER)]) =/= nomatch;
has_secret([Head | Tail] = List) ->
    is_secret_text(List) orelse has_secret(Head) orelse has_secret(Tail);
has_secret(Tuple) when is_tuple(Tuple) ->
    has_secret(tuple_to_list(Tuple));
has_secret(Map) when is_map(Map) ->
    has_secret(maps:to_list(Map));
has_secret(Other) ->
    Other =:= ?NUMBER.

is_secret_text(?TEXT ++ _) -> true;
is_secret_text(_List) -> false.
