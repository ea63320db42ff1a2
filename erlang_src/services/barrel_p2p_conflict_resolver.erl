%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Resolves one conflict of a `via' name as the key `name_conflict' says, and reports it.
%%%
%%% A resolver is a short-lived process on the node of the younger holder. The entry of another node may be out
%%% of date: the name has just moved, or the gossip node has restarted. So the resolver first asks each holder's
%%% own node whether the entry is current, and the node of the loser asks about the winner again before the exit.
%%%
%%% The event goes directly to the nodes of both holders, and as an internal broadcast to the other members. They
%%% cannot derive it from their tables, because the loser may be gone before its entry reaches them.
-module(barrel_p2p_conflict_resolver).

-include("barrel_p2p.hrl").

%% API
-export([mode/0, start/3, is_taken/1, subscribe/0, handle_update/2, counts/0]).
%% Internal: called from other nodes
-export([is_current/2, evict/3]).
%% Internal
-export([create_counters/0, set_child_test/1, mode_for/1, run/3]).

-export_type([event/0, outcome/0]).

-type name() :: barrel_p2p_services:name().
-type holder() :: barrel_p2p_conflict_rule:holder().
%% The node is that of the younger holder.
-type event() :: {service_conflict, name(), node(), #{older := pid(), younger := pid(), winner := pid() | none}}.
%% `outdated' and `no_answer' mean that nothing was reported, and that the conflict needs another attempt.
-type outcome() :: {evicted, Loser :: holder()} | {kept, Older :: holder()} | outdated | {no_answer, node(), Reason :: term()}.

-define(COUNTERS, {?MODULE, counters}).
-define(CHILD_TEST, {?MODULE, child_test}).
-define(COUNTED, [{kept, 1}, {resolved, 2}, {failed, 3}]).
%% Long enough to open a channel, which `net_setuptime' limits to 7 s by default.
-define(CALL_MS, 10000).
%% How long a registration waits for the nodes of the holders that it sees.
-define(TAKEN_MS, 1000).
%% The time limit of the user's function, as for a `gen_server:call/2'.
-define(CALLBACK_MS, 5000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns the value of `name_conflict' that is in effect.
-spec mode() -> keep | oldest | {module(), atom()}.
mode() ->
    case barrel_p2p_mode:is_development() andalso not barrel_p2p_config:configured(name_conflict) of
        true -> keep;
        false -> barrel_p2p_config:get(name_conflict)
    end.

%% @doc Starts and monitors a resolver. It exits with an {@link outcome()} as its reason.
-spec start(name(), Older :: holder(), Younger :: holder()) -> reference().
start(Name, Older, Younger) ->
    element(2, barrel_p2p_spawn:monitored(?MODULE, run, [Name, Older, Younger])).

%% @doc Whether a new registration would conflict with a holder that this node sees. A name may have
%% moved just now, so a holder does not count if its node denies it. Runs in the caller.
-spec is_taken(name()) -> boolean().
is_taken(Name) ->
    Counts = fun({_Time, Pid} = Holder) ->
        node(Pid) =/= node() andalso
            not barrel_p2p_lost_holders:is_lost(node(Pid)) andalso
            call(node(Pid), is_current, [Name, Holder], ?TAKEN_MS) =/= false
    end,
    ok = barrel_p2p_service_inbox:await_name(Name),
    barrel_p2p_services:has_row(Name) andalso lists:any(Counts, barrel_p2p_services:holders(Name)).

%% @doc Subscribes the caller to the broadcasts of resolvers. It must pass each `{barrel_p2p_entries, Update}' to
%% {@link handle_update/2}. It needs no monitor if its supervisor restarts it with {@link barrel_p2p_entries}.
-spec subscribe() -> barrel_p2p_entries:subscription().
subscribe() ->
    {ok, Subscription, Monitor} = barrel_p2p_entries:subscribe(space(), []),
    true = erlang:demonitor(Monitor, [flush]),
    Subscription.

%% @doc Acknowledges an update and returns its events, without malformed ones and those that this node gets directly.
-spec handle_update(barrel_p2p_entries:update(), barrel_p2p_entries:subscription()) -> [event()].
handle_update(Update, Subscription) ->
    ok = barrel_p2p_entries:ack(Subscription),
    [
        event(barrel_p2p_canonical:normalize(Name), Older, Younger, Winner)
     || {broadcast, Body} <- barrel_p2p_entries:to_events(Update, fun() -> [] end),
        {ok, {Name, Older, Younger, Winner}} <- [barrel_p2p_term:decode(Body)],
        is_pid(Older), is_pid(Younger), node(Older) =/= node(), node(Younger) =/= node(),
        lists:member(Winner, [Older, Younger, none])
    ].

%% @doc Returns how many conflicts this node has decided since the VM started. `failed' counts failures of the function
%% in `name_conflict'.
-spec counts() -> [{kept | resolved | failed, non_neg_integer()}].
counts() ->
    Counters = persistent_term:get(?COUNTERS),
    [{Result, counters:get(Counters, Index)} || {Result, Index} <- ?COUNTED].

%% @private Creates the counters unless they exist.
-spec create_counters() -> ok.
create_counters() ->
    case persistent_term:get(?COUNTERS, undefined) of
        undefined -> persistent_term:put(?COUNTERS, counters:new(length(?COUNTED), []));
        _ -> ok
    end.

%% @private Sets the function that says whether a process belongs to a singleton, a ring or entities.
-spec set_child_test(fun((pid()) -> boolean())) -> ok.
set_child_test(IsChild) ->
    persistent_term:put(?CHILD_TEST, IsChild).

%% @private Like {@link mode/0}, for a younger holder on this node. Of two children after a netsplit, one
%% is stopped anyway. That may be the older one, so an eviction would end both states.
-spec mode_for(Younger :: pid()) -> keep | oldest | {module(), atom()}.
mode_for(Younger) ->
    IsChild = persistent_term:get(?CHILD_TEST, fun(_Pid) -> false end),
    case not barrel_p2p_config:configured(name_conflict) andalso IsChild(Younger) of
        true -> keep;
        false -> mode()
    end.

%% @private Whether a process of this node is alive and still has this registration. A draining node has
%% withdrawn its names, so they conflict with none.
-spec is_current(name(), holder()) -> boolean().
is_current(Name, {_, Pid} = Holder) ->
    lists:member(Holder, barrel_p2p_services:holders(Name)) andalso is_process_alive(Pid) andalso
        not barrel_p2p_lifecycle:is_draining().

%% @private Takes the name from a process of this node, if the winner still has it.
-spec evict(name(), Loser :: holder(), Winner :: holder()) -> ok | outdated | {no_answer, node(), Reason :: term()}.
evict(Name, Loser, {_, WinnerPid} = Winner) ->
    case confirm(Name, [Winner]) of
        ok -> barrel_p2p_registry:evict(Name, Loser, WinnerPid);
        Undecided -> Undecided
    end.

%% @private
-spec run(name(), Older :: holder(), Younger :: holder()) -> no_return().
run(Name, Older, Younger) ->
    case confirm(Name, [Younger, Older]) of
        ok -> exit(resolve(Name, Older, Younger));
        Undecided -> exit(Undecided)
    end.

%%%===================================================================
%%% Deciding
%%%===================================================================

confirm(_Name, []) ->
    ok;
confirm(Name, [{_, Pid} = Holder | Holders]) ->
    case call(node(Pid), is_current, [Name, Holder], ?CALL_MS) of
        true -> confirm(Name, Holders);
        false -> outdated;
        NoAnswer -> NoAnswer
    end.

call(Node, Function, Arguments, Ms) ->
    try
        barrel_p2p_remote:call(Node, ?MODULE, Function, Arguments, Ms)
    catch
        _:Reason -> {no_answer, Node, Reason}
    end.

resolve(Name, {_, OlderPid} = Older, {_, YoungerPid} = Younger) ->
    Mode = mode_for(YoungerPid),
    Report = fun(Decision) ->
        ok = count(Decision),
        log(Decision, #{name => Name, older => node(OlderPid), younger => node(YoungerPid), name_conflict => Mode}),
        notify(Name, OlderPid, YoungerPid, winner(Decision))
    end,
    case decide(Mode, Name, OlderPid, YoungerPid) of
        outdated ->
            outdated;
        {winner, Pid} = Decision ->
            {value, Winner, [{_, LoserPid} = Loser]} = lists:keytake(Pid, 2, [Older, Younger]),
            %% `evict' makes a call of its own
            case call(node(LoserPid), evict, [Name, Loser, Winner], 2 * ?CALL_MS) of
                ok ->
                    ok = Report(Decision),
                    {evicted, Loser};
                Undecided ->
                    Undecided
            end;
        Decision ->
            ok = Report(Decision),
            {kept, Older}
    end.

decide(keep, _Name, _Older, _Younger) ->
    keep;
decide(oldest, _Name, Older, _Younger) ->
    {winner, Older};
decide({Module, Function}, Name, Older, Younger) ->
    Metas = maps:from_list(barrel_p2p_services:entries(Name)),
    Entry = fun(Pid) -> #service_entry{name = Name, pid = Pid, node = node(Pid), meta = map_get(Pid, Metas)} end,
    case is_map_key(Older, Metas) andalso is_map_key(Younger, Metas) of
        true -> check_answer(run_callback(Module, Function, [Entry(Older), Entry(Younger)]), Older, Younger);
        false -> outdated
    end.

check_answer({returned, keep}, _Older, _Younger) -> keep;
check_answer({returned, Pid}, Older, Younger) when Pid =:= Older; Pid =:= Younger -> {winner, Pid};
check_answer(Failure, _Older, _Younger) -> {failed, Failure}.

winner({winner, Pid}) -> Pid;
winner(_) -> none.

%% The function has a process of its own, which can be killed and whose links do not affect the resolver.
run_callback(Module, Function, Arguments) ->
    Resolver = self(),
    {Pid, Monitor} = barrel_p2p_spawn:monitored(fun() ->
        Resolver ! {self(), apply_callback(Module, Function, Arguments)}
    end),
    receive
        {Pid, Result} -> Result;
        {'DOWN', Monitor, process, Pid, Reason} -> {exit, Reason}
    after ?CALLBACK_MS ->
        true = exit(Pid, kill),
        timeout
    end.

apply_callback(Module, Function, Arguments) ->
    try
        {returned, apply(Module, Function, Arguments)}
    catch
        Class:Reason:Stack -> {Class, Reason, lists:sublist(Stack, 1)}
    end.

%%%===================================================================
%%% Reporting
%%%===================================================================

notify(Name, Older, Younger, Winner) ->
    Events = [event(Name, Older, Younger, Winner)],
    ok = barrel_p2p_registry:notify_changes(Events),
    ok = barrel_p2p_remote:cast(node(Older), barrel_p2p_registry, notify_changes, [Events]),
    %% A failure must not lead to another attempt, which would repeat the event on the holders' nodes.
    _ = barrel_p2p_entries:broadcast(space(), barrel_p2p_term:encode({Name, Older, Younger, Winner})),
    ok.

space() ->
    barrel_p2p_entries:space(conflicts, <<>>).

count(Decision) ->
    counters:add(persistent_term:get(?COUNTERS), proplists:get_value(result(Decision), ?COUNTED), 1).

result(keep) -> kept;
result({winner, _}) -> resolved;
result({failed, _}) -> failed.

event(Name, Older, Younger, Winner) ->
    {service_conflict, Name, node(Younger), #{older => Older, younger => Younger, winner => Winner}}.

log(keep, Fields) ->
    barrel_p2p_log:report(warning, "two nodes hold the same via name, and both keep it", Fields#{
        reason => cause(),
        remedy =>
            <<"stop one of the processes, or set name_conflict to oldest and call barrel_p2p:resolve_name_conflicts(); "
                "use register_service for a name on many nodes">>
    });
log({winner, Pid}, Fields) ->
    barrel_p2p_log:report(warning, "two nodes held the same via name, and one process has lost it", Fields#{
        winner => node(Pid),
        reason => cause(),
        remedy => <<"none, unless the state of the other process is needed: a function in name_conflict can merge it">>
    });
log({failed, Failure}, Fields) ->
    barrel_p2p_log:report(error, "the function of name_conflict failed, and both nodes keep the via name", Fields#{
        reason => barrel_p2p_redact:term(Failure),
        remedy => <<"stop one of the processes, and make the function return the pid of one entry or keep within 5 seconds">>
    }).

cause() ->
    <<"both registered it, during a netsplit or at the same time">>.
