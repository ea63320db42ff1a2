%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Performs the steps of a plan, except `check'. It records each action that has taken place as
%%% `{did, Verb, Arguments}', from which {@link check_timeline} derives the faults.
%%%
%%% Host 0 is the operator's own machine, which has the authority and the database.
-module(history_operator).

%% API
-export([open/2, run_step/2, world/1, plan/1, hosts/1, node_names/1, pace/1, usual_pace/0, repairs/1]).
-export([ask/4, are_ready/2]).
%% For tests
-export([is_effective/4]).

-export_type([site/0]).

-type host() :: history_world:host().

-define(OPERATOR, 0).
-define(AUTHORITY, "authority").
%% The time that the manual's service manager allows for a start or a stop.
-define(STEP_MS, 120000).
-define(USUAL_PACE, 0.7).
-define(SHORT_TOKEN_SECONDS, 15).
-define(BAD_LINE, #{loss => 3, late => 10, delay_ms => 100}).
-define(GOOD_LINE, #{loss => 0, late => 0, delay_ms => 0}).
%% As on a throttled volume.
-define(SLOW_SYNC_MS, 400).
-define(IS_OF_DATABASE(Verb),
    (Verb =:= cut_database orelse Verb =:= resend_statements orelse Verb =:= lose_replies orelse
        Verb =:= heal_database)
).

-record(machine, {
    name :: node(),
    version = current :: shop:version(),
    token :: barrel_p2p_token:id() | undefined,
    volume = kept :: kept | backed_up | none,
    phase = new :: new | started | stopping | retired,
    %% the keys that its last step `delayed_jobs' has added
    delayed = [] :: [shop:id()],
    %% the steps that undo each fault which the machine still has
    repairs = #{} :: #{atom() => [history_plan:step()]}
}).

-record(site, {
    world :: history_world:world(),
    plan :: history_plan:plan(),
    machines = #{} :: #{host() => #machine{}},
    %% the hosts that the name of the pods lists
    listed = [] :: [host()],
    %% the mean seconds between two requests on a node, or 0 for no requests
    pace = ?USUAL_PACE :: number()
}).

-opaque site() :: #site{}.

%%%===================================================================
%%% API
%%%===================================================================

-spec open(history_world:world(), history_plan:plan()) -> site().
open(World, #{contacts := Contacts} = Plan) ->
    ok = history_machines:create_site(World),
    ok = history_machines:create(World, ?OPERATOR),
    ok = history_nodes:start_unnamed(World, ?OPERATOR, Plan),
    Site = #site{world = World, plan = Plan},
    {ok, _} = call_operator({barrel_p2p_authority, init, [?AUTHORITY, #{}]}, Site),
    ok = maybe_start_database(Site),
    lists:foldl(fun ensure_machine/2, Site, lists:seq(1, Contacts)).

maybe_start_database(#site{plan = #{features := Features}} = Site) ->
    case lists:member(database_entities, Features) of
        true -> call_operator({shop_database, start, []}, Site);
        false -> ok
    end.

-spec world(site()) -> history_world:world().
world(#site{world = World}) ->
    World.

-spec plan(site()) -> history_plan:plan().
plan(#site{plan = Plan}) ->
    Plan.

-spec pace(site()) -> number().
pace(#site{pace = Seconds}) ->
    Seconds.

-spec usual_pace() -> number().
usual_pace() ->
    ?USUAL_PACE.

%% @doc Returns the hosts that belong to the cluster, whether they run or not.
-spec hosts(site()) -> [host()].
hosts(#site{machines = Machines, plan = #{contacts := Contacts}}) ->
    [
        Host
     || {Host, #machine{phase = Phase}} <- lists:sort(maps:to_list(Machines)),
        Phase =/= retired,
        Phase =/= new orelse Host =< Contacts
    ].

-spec node_names(site()) -> [node()].
node_names(Site) ->
    lists:sort([(machine(Host, Site))#machine.name || Host <- hosts(Site)]).

%% @doc Returns the steps that end all faults, and start all nodes.
-spec repairs(site()) -> [history_plan:step()].
repairs(Site) ->
    Hosts = hosts(Site),
    Undo = [
        Step
     || Host <- Hosts,
        {_Fault, Steps} <- lists:sort(maps:to_list((machine(Host, Site))#machine.repairs)),
        Step <- Steps
    ],
    [{heal, []}, {resume, Hosts} | Undo] ++ [{start, Hosts}].

%% @doc Calls a function on those of the hosts that run, and records the results under a label.
-spec ask(Label :: term(), [host()], {module(), atom(), [term()]}, site()) ->
    [{host(), history_world:result()}].
ask(Label, Hosts, Call, #site{world = World}) ->
    Running = [Host || Host <- Hosts, history_world:state(World, Host) =:= running],
    Began = history_world:now(World),
    Results = history_world:call(World, Running, Call, ?STEP_MS),
    Record = fun({Host, Result}) -> history_world:record(World, Host, {saw, Label, Began, Result}) end,
    lists:foreach(Record, Results),
    Results.

%% @doc Whether each of these hosts is ready, or does not run.
-spec are_ready([host()], site()) -> boolean().
are_ready(Hosts, #site{world = World}) ->
    Results = history_world:call(World, Hosts, {shop_console, ready, []}, ?STEP_MS),
    Settled = [{ok, ok}, {error, down}, {error, paused}],
    lists:all(fun({_Host, Result}) -> lists:member(Result, Settled) end, Results).

%% @doc Whether an action takes place on a host that has run before, and that has a backup.
-spec is_effective(Verb :: atom(), host(), {running | paused | down, shop:version()}, history_plan:plan()) ->
    boolean().
is_effective(Verb, Host, {State, Version}, Plan) ->
    Machine = #machine{name = history_nodes:name(Host), version = Version, volume = backed_up, phase = started},
    lists:member(State, required_states(Verb)) andalso is_possible(Verb, Host, Machine, Plan).

-spec run_step(history_plan:step(), site()) -> site().
run_step({wait, [Seconds]}, #site{world = World} = Site) ->
    history_world:sleep(World, to_ms(Seconds)),
    Site;
run_step({skip, [Seconds]}, #site{world = World} = Site) ->
    history_world:record(World, ?OPERATOR, {did, skip, [Seconds]}),
    history_world:skip(World, to_ms(Seconds)),
    Site;
run_step({pace, [Seconds]}, #site{world = World} = Site) ->
    history_world:cast(World, hosts(Site), {shop_customers, set_pace, [pace_ms(Seconds)]}),
    Site#site{pace = Seconds};
run_step({Verb, Hosts}, #site{world = World} = Site) when
    Verb =:= cut; Verb =:= deaf; Verb =:= mute; Verb =:= pair; Verb =:= heal
->
    history_world:record(World, ?OPERATOR, {did, Verb, Hosts}),
    change_network(Verb, Hosts, World),
    Site;
run_step({ready, Hosts}, #site{world = World} = Site) ->
    _ = history_world:await(World, ?STEP_MS, fun() -> are_ready(Hosts, Site) end),
    Site;
run_step({meet, Hosts}, Site) ->
    _ = ask(meeting, Hosts, {shop_watcher, await_member, []}, Site),
    Site;
run_step({await_sync, [Host, Count]}, Site) ->
    _ = ask(sync, [Host], {shop_watcher, await_changes, [Count]}, Site),
    Site;
run_step({stop, Hosts}, Site) ->
    Resumed = run_step({resume, Hosts}, Site),
    finish_stops(Hosts, run_step({begin_stop, Hosts}, Resumed));
run_step({force_start, Hosts}, Site) ->
    Waiting = [Host || Host <- Hosts, not are_ready([Host], Site)],
    lists:foldl(fun(Host, Acc) -> act_on_host(force_start, Host, [], Acc) end, Site, Waiting);
run_step({resign, []}, #site{world = World} = Site) ->
    history_world:record(World, ?OPERATOR, {did, resign, []}),
    history_world:cast(World, hosts(Site), {shop_lists, resign, []}),
    Site;
run_step({doctor, []}, Site) ->
    _ = ask(doctor, hosts(Site), {shop_console, doctor, []}, Site),
    Site;
run_step({show, [Host, Command]}, Site) ->
    _ = ask(show, [Host], {shop_console, command, [atom_to_list(Command), []]}, Site),
    Site;
run_step({debug, Hosts}, #site{world = World} = Site) ->
    history_world:cast(World, Hosts, {logger, set_primary_config, [level, debug]}),
    history_world:cast(World, Hosts, {barrel_p2p, set_log_level, [debug]}),
    Site;
run_step({measure, []}, #site{world = World} = Site) ->
    lists:foreach(fun(Host) -> history_nodes:record_usage(World, Host) end, hosts(Site)),
    Site;
run_step({Verb, [Host, Argument]}, Site) when Verb =:= clock; Verb =:= install ->
    act_on_host(Verb, Host, [Argument], Site);
run_step({Verb, Hosts}, Site) ->
    Stopped =
        case required_states(Verb) of
            [down] -> finish_stops(Hosts, Site);
            _ -> Site
        end,
    list_pods(lists:foldl(fun(Host, Acc) -> act_on_host(Verb, Host, [], Acc) end, Stopped, Hosts)).

%%%===================================================================
%%% Actions on one host
%%%===================================================================

act_on_host(Verb, Host, Arguments, Before) ->
    #site{world = World, machines = Machines, plan = Plan} = Site = ensure_machine(Host, Before),
    Machine = machine(Host, Site),
    HasState = lists:member(history_world:state(World, Host), required_states(Verb)),
    case HasState andalso is_possible(Verb, Host, Machine, Plan) of
        true ->
            history_world:record(World, Host, {did, Verb, Arguments}),
            Site#site{machines = Machines#{Host := act(Verb, Arguments, Host, Machine, Site)}};
        false ->
            Site
    end.

required_states(Verb) ->
    Table = [
        {[down], [start, start_without_token, start_without_dir, start_without_address]},
        {[down], [wipe, backup, restore, rename, retire, no_volume]},
        {[running], [drain, begin_stop, pause, rush, burst, load, stock, clear, busy, long_jobs, hanging_job]},
        {[running], [bad_reminders, recurring_reminder, fatal_job, raft_add, raft_backup, raft_restore]},
        {[running], [undrain, slow_request, force_start, busy_singleton, short_jobs, delayed_jobs, cancel_jobs]},
        {[paused], [resume]},
        {[running, paused], [kill]},
        {[running, paused, down], [power_off, fill, free, slow_disk, fast_disk, bad_line, good_line]},
        {[running, paused, down], [clock, install, expire, revoke, renew, raft_remove]},
        {[running, paused, down], [cut_database, resend_statements, lose_replies, heal_database]}
    ],
    {value, {States, _}} = lists:search(fun({_, Verbs}) -> lists:member(Verb, Verbs) end, Table),
    States.

is_possible(_Verb, _Host, #machine{phase = retired}, _Plan) ->
    false;
is_possible(Verb, _Host, #machine{phase = stopping}, _Plan) when
    Verb =:= begin_stop; Verb =:= drain; Verb =:= undrain; Verb =:= delayed_jobs
->
    false;
%% The previous release does not keep the promises that these steps test.
is_possible(Verb, _Host, #machine{version = released}, _Plan) when
    Verb =:= busy_singleton; Verb =:= cancel_jobs
->
    false;
is_possible(Verb, _Host, _Machine, #{features := Features}) when Verb =:= delayed_jobs; Verb =:= cancel_jobs ->
    lists:member(jobs, Features);
%% A contact can only be one that has never run.
is_possible(retire, Host, #machine{phase = Phase}, #{contacts := Contacts}) ->
    Host > Contacts orelse Phase =:= new;
is_possible(no_volume, Host, _Machine, #{contacts := Contacts}) ->
    Host > Contacts;
is_possible(Verb, Host, _Machine, #{features := Features} = Plan) when
    Verb =:= raft_remove; Verb =:= raft_add; Verb =:= raft_backup; Verb =:= raft_restore
->
    lists:member(raft_entities, Features) andalso lists:member(Host, history_plan:raft_servers(Plan));
is_possible(Verb, _Host, _Machine, #{features := Features}) when ?IS_OF_DATABASE(Verb) ->
    lists:member(database_entities, Features);
is_possible(rename, Host, _Machine, #{contacts := Contacts, features := Features}) ->
    Host > Contacts orelse not lists:member(raft_entities, Features);
%% A node that stores nothing needs no directory.
is_possible(start_without_dir, _Host, _Machine, #{features := Features}) ->
    Features -- [map, jobs, map_entities, raft_entities] =/= Features;
is_possible(backup, _Host, #machine{volume = Volume}, _Plan) ->
    Volume =/= none;
is_possible(restore, _Host, #machine{volume = Volume}, _Plan) ->
    Volume =:= backed_up;
is_possible(Verb, _Host, _Machine, #{features := Features}) ->
    case special_request(Verb) of
        {Feature, _Call} -> lists:member(Feature, Features);
        none -> true
    end.

special_request(busy) -> {ring, [shop_lists, keep_busy, []]};
special_request(busy_singleton) -> {singleton, [shop_lists, keep_singleton_busy, []]};
special_request(bad_reminders) -> {reminders, [shop_reminders, set_bad, []]};
special_request(recurring_reminder) -> {reminders, [shop_reminders, set_recurring, []]};
special_request(long_jobs) -> {jobs, [shop_jobs, keep_busy, []]};
special_request(short_jobs) -> {jobs, [shop_jobs, add_short, []]};
special_request(hanging_job) -> {jobs, [shop_jobs, add, [hang_once, 0]]};
special_request(fatal_job) -> {jobs, [shop_jobs, add, [halt, 1000]]};
special_request(_Verb) -> none.

act(start, [], Host, Machine, Site) ->
    set_repair(restart, [], start_node(Host, nothing, Machine, Site));
act(start_without_token, [], Host, Machine, Site) ->
    set_repair(restart, [{stop, [Host]}], start_node(Host, token, Machine, Site));
act(start_without_dir, [], Host, Machine, Site) ->
    set_repair(restart, [{stop, [Host]}], start_node(Host, dir, Machine, Site));
act(start_without_address, [], Host, Machine, Site) ->
    _Id = write_token(Host, "token_by_name", #{contacts => ["shop.test:9100"]}, Site),
    set_repair(restart, [{stop, [Host]}], start_node(Host, address, Machine, Site));
act(drain, [], Host, Machine, Site) ->
    _ = ask(drain, [Host], {shop_console, command, ["drain", []]}, Site),
    set_repair(restart, [{stop, [Host]}], Machine);
act(force_start, [], Host, Machine, Site) ->
    _ = ask(force_start, [Host], {shop_console, command, ["force-start", []]}, Site),
    Machine;
act(undrain, [], Host, Machine, Site) ->
    _ = ask(undrain, [Host], {shop_console, command, ["undrain", []]}, Site),
    set_repair(restart, [], Machine);
%% ERTS turns SIGTERM into this event. The signal itself would arrive in real time.
act(begin_stop, [], Host, Machine, #site{world = World}) ->
    history_world:cast(World, [Host], {gen_event, notify, [erl_signal_server, sigterm]}),
    Machine#machine{phase = stopping};
act(kill, [], Host, Machine, #site{world = World}) ->
    history_world:kill(World, Host),
    Machine;
act(power_off, [], Host, Machine, #site{world = World}) ->
    case history_world:state(World, Host) of
        down -> ok;
        _ -> history_world:kill(World, Host)
    end,
    history_machines:cut_power(World, Host),
    Machine;
act(bad_line, [], Host, Machine, #site{world = World}) ->
    history_world:set_line(World, Host, ?BAD_LINE),
    set_repair(line, [{good_line, [Host]}], Machine);
act(good_line, [], Host, Machine, #site{world = World}) ->
    history_world:set_line(World, Host, ?GOOD_LINE),
    set_repair(line, [], Machine);
act(slow_disk, [], Host, Machine, #site{world = World}) ->
    history_world:set_disk(World, Host, ?SLOW_SYNC_MS),
    set_repair(syncs, [{fast_disk, [Host]}], Machine);
act(fast_disk, [], Host, Machine, #site{world = World}) ->
    history_world:set_disk(World, Host, 0),
    set_repair(syncs, [], Machine);
act(raft_remove, [], Host, #machine{name = Name} = Machine, Site) ->
    run_raft(raft_remove, first_peer(Host, Site), [atom_to_binary(Name)], Site),
    Machine;
act(raft_add, [], Host, #machine{name = Name} = Machine, Site) ->
    run_raft(raft_add, [Host], [atom_to_binary(Name)], Site),
    Machine;
act(raft_backup, [], Host, Machine, #site{world = World} = Site) ->
    {file, Former} = raft_file(Host),
    _Output = history_world:shell(World, "rm -f ~s", [Former]),
    run_raft(raft_backup, [Host], [raft_file(Host)], Site),
    Machine;
act(raft_restore, [], Host, Machine, Site) ->
    run_raft(raft_restore, [Host], [raft_file(Host), #{force => true}], Site),
    Machine;
act(pause, [], Host, Machine, #site{world = World}) ->
    history_world:set_state(World, Host, paused),
    Machine;
act(resume, [], Host, Machine, #site{world = World}) ->
    history_world:set_state(World, Host, running),
    Machine;
act(retire, [], _Host, Machine, _Site) ->
    Machine#machine{phase = retired};
act(no_volume, [], _Host, Machine, _Site) ->
    Machine#machine{volume = none};
act(rename, [], Host, Machine, #site{world = World}) ->
    Machine#machine{name = history_nodes:new_name(World, Host)};
act(install, [Version], _Host, Machine, _Site) ->
    Machine#machine{version = Version};
act(Verb, [], Host, Machine, #site{world = World}) when
    Verb =:= fill; Verb =:= free; Verb =:= wipe; Verb =:= backup; Verb =:= restore
->
    history_machines:change_disk(World, Host, Verb),
    case Verb of
        fill -> set_repair(disk, [{free, [Host]}], Machine);
        free -> set_repair(disk, [], Machine);
        backup -> Machine#machine{volume = backed_up};
        _ -> Machine
    end;
act(clock, [Seconds], Host, Machine, #site{world = World}) ->
    history_world:set_clock(World, Host, to_ms(Seconds)),
    case Seconds of
        0 -> set_repair(clock, [], Machine);
        _ -> set_repair(clock, [{clock, [Host, 0]}], Machine)
    end;
act(renew, [], Host, Machine, Site) ->
    set_repair(token, [], Machine#machine{token = write_token(Host, #{}, Site)});
act(expire, [], Host, Machine, Site) ->
    Token = write_token(Host, #{ttl => ?SHORT_TOKEN_SECONDS}, Site),
    set_repair(token, [{renew, [Host]}], Machine#machine{token = Token});
act(revoke, [], Host, #machine{token = Token} = Machine, #site{world = World} = Site) ->
    Sign = {barrel_p2p_authority, revoke, [?AUTHORITY, Token]},
    {ok, #{statement := Statement}} = call_operator(Sign, Site),
    history_world:cast(World, first_peer(Host, Site), {barrel_p2p_token, revoke, [Statement]}),
    set_repair(token, [{renew, [Host]}], Machine);
act(delayed_jobs, [], Host, Machine, Site) ->
    case ask(delayed_jobs, [Host], {shop_jobs, add_delayed, []}, Site) of
        [{Host, {ok, Keys}}] -> Machine#machine{delayed = Keys};
        [{Host, {error, _}}] -> Machine
    end;
%% The keys come from the operator, as from a customer. So they can arrive before their jobs do.
act(cancel_jobs, [], Host, Machine, #site{world = World, machines = Machines}) ->
    Keys = lists:sort(lists:append([Delayed || #machine{delayed = Delayed} <- maps:values(Machines)])),
    Calls = [{shop_customers, serve, [shop_jobs, cancel, [Key]]} || Key <- Keys],
    lists:foreach(fun(Call) -> history_world:cast(World, [Host], Call) end, Calls),
    Machine;
act(Verb, [], Host, Machine, #site{world = World}) when ?IS_OF_DATABASE(Verb) ->
    history_world:cast(World, [?OPERATOR], {shop_database, set_fault, [Host, to_database_fault(Verb)]}),
    case Verb of
        heal_database -> set_repair(database, [], Machine);
        _ -> set_repair(database, [{heal_database, [Host]}], Machine)
    end;
act(Verb, [], Host, Machine, #site{world = World}) when
    Verb =:= rush; Verb =:= burst; Verb =:= load; Verb =:= stock; Verb =:= clear; Verb =:= slow_request
->
    history_world:cast(World, [Host], {shop_customers, Verb, []}),
    Machine;
act(Verb, [], Host, Machine, #site{world = World}) ->
    {_Feature, Request} = special_request(Verb),
    history_world:cast(World, [Host], {shop_customers, serve, Request}),
    Machine.

to_database_fault(cut_database) -> outage;
to_database_fault(resend_statements) -> resends;
to_database_fault(lose_replies) -> lost_replies;
to_database_fault(heal_database) -> none.

%% Without a volume, each start has an empty disk and a new name, as a pod of a Deployment has.
start_node(Host, Lacks, #machine{volume = none, phase = Phase} = Machine, Site) when Phase =/= new ->
    Wiped = act(wipe, [], Host, Machine#machine{phase = new}, Site),
    start_node(Host, Lacks, act(rename, [], Host, Wiped, Site), Site);
start_node(Host, Lacks, #machine{name = Name, version = Version} = Machine, Site) ->
    #site{world = World, plan = Plan, pace = Pace} = Site,
    Node = #{name => Name, version => Version, lacks => Lacks, pace => pace_ms(Pace)},
    history_nodes:start(World, Host, Node, Plan),
    Started = Machine#machine{phase = started},
    case shop:is_broken(Version) of
        true -> set_repair(version, [{stop, [Host]}], Started#machine{version = current});
        false -> set_repair(version, [], Started)
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

%% Returns one other host that runs, if there is any.
first_peer(Host, #site{world = World} = Site) ->
    Running = [Other || Other <- hosts(Site) -- [Host], history_world:state(World, Other) =:= running],
    lists:sublist(Running, 1).

run_raft(Verb, Hosts, Arguments, Site) ->
    Command = lists:flatten(string:replace(atom_to_list(Verb), "_", " ")),
    _ = ask(Verb, Hosts, {shop_console, command, [Command, [<<"shop">> | Arguments]]}, Site),
    ok.

raft_file(Host) ->
    {file, history_machines:path(Host, "shop.backup")}.

%% Like a headless service, the name of the pods lists each one that has a VM.
list_pods(#site{world = World, listed = Listed} = Site) ->
    Pods = [Host || Host <- hosts(Site), has_pods(Site), history_world:state(World, Host) =/= down],
    case Pods of
        Listed -> ok;
        _ -> history_machines:set_name(World, Pods)
    end,
    Site#site{listed = Pods}.

has_pods(#site{plan = #{features := Features}}) ->
    lists:member(pods, Features).

change_network(heal, [], World) ->
    history_machines:heal(World);
change_network(deaf, Hosts, World) ->
    history_machines:block(World, {all_but, Hosts}, {only, Hosts});
change_network(mute, Hosts, World) ->
    history_machines:block(World, {only, Hosts}, {all_but, Hosts});
change_network(pair, Hosts, World) ->
    history_machines:block(World, {only, Hosts}, {only, Hosts});
change_network(cut, Hosts, World) ->
    change_network(deaf, Hosts, World),
    change_network(mute, Hosts, World).

finish_stops(Hosts, #site{world = World, machines = Machines} = Site) ->
    Known = lists:sort(maps:to_list(maps:with(Hosts, Machines))),
    Stopping = [Host || {Host, #machine{phase = stopping}} <- Known],
    Resumed = run_step({resume, Stopping}, Site),
    history_world:await_exits(World, Stopping, ?STEP_MS),
    Hanging = [Host || Host <- Stopping, history_world:state(World, Host) =/= down],
    lists:foreach(fun(Host) -> history_world:record(World, Host, stop_hangs) end, Hanging),
    run_step({kill, Hanging}, Resumed).

ensure_machine(Host, #site{machines = Machines} = Site) when is_map_key(Host, Machines) ->
    Site;
ensure_machine(Host, #site{world = World, machines = Machines} = Site) ->
    history_machines:create(World, Host),
    Volume =
        case has_pods(Site) of
            true -> none;
            false -> kept
        end,
    Machine = #machine{name = history_nodes:name(Host), token = write_token(Host, #{}, Site), volume = Volume},
    Site#site{machines = Machines#{Host => Machine}}.

machine(Host, #site{machines = Machines}) ->
    map_get(Host, Machines).

set_repair(Fault, Steps, #machine{repairs = Repairs} = Machine) ->
    Machine#machine{repairs = Repairs#{Fault => Steps}}.

write_token(Host, Options, #site{plan = #{contacts := Count}} = Site) ->
    Contacts =
        case has_pods(Site) of
            true -> [history_machines:service_name()];
            false -> lists:map(fun history_machines:address/1, lists:seq(1, Count))
        end,
    write_token(Host, "token", Options#{contacts => Contacts}, Site).

write_token(Host, Name, Options, Site) ->
    Request = Options#{cluster => "production"},
    File = history_machines:path(Host, Name),
    call_operator({shop_console, write_token, [?AUTHORITY, Request, File]}, Site).

call_operator(Call, #site{world = World}) ->
    case history_world:call(World, [?OPERATOR], Call, ?STEP_MS) of
        [{_, {ok, Result}}] -> Result;
        [{_, {error, Why}}] -> error({world, {Why, history_machines:read_output(World, ?OPERATOR)}})
    end.

pace_ms(Seconds) when Seconds == 0 -> infinity;
pace_ms(Seconds) -> max(1, to_ms(Seconds)).

to_ms(Seconds) ->
    round(Seconds * 1000).
