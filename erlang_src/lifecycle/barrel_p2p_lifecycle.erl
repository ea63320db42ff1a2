%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The state of this node, as one row of a table. {@link barrel_p2p_lifecycle_machine} has the rules.
%%%
%%% The functions run in the caller. Any process may apply an event, which replaces the row atomically.
%%% So a drain or a stop begins also while another process hangs. One process, the <em>driver</em>,
%%% performs the effects. The {@link barrel_p2p_listeners} get `first_join_changed' when
%%% {@link first_join_ms/0} may have become 0 before its time.
%%%
%%% If the application is not running, a function raises `badarg' unless it says otherwise.
-module(barrel_p2p_lifecycle).

%% The terms of this folder:
%% - role: what a node may do: nothing, lead, or also work.

%% What the node may do
-export([state/0, can_work/0, can_start/0, epoch/0, is_draining/0, drain_cause/0, was_ready/1]).
-export([departure/0, is_handing_over/0]).
%% What it waits for
-export([reasons/0, is_refused/0, is_outside/0, waits_for/0, missing_members/0, majority_wait/0]).
-export([silent_contacts/0, older_nodes/0, awaited_upgrades/0]).
-export([start_status/0, may_await_renewals/0]).
%% Its joins
-export([has_joined/0, left/0, contacts/0, failures/0, dns/0, has_silent_contacts/0, first_join_ms/0]).
%% Events
-export([report/1, handle_event/1, set_driver/1, configured_contacts/0]).
%% Internal
-export([create_table/1]).

%% The fields before `machine' repeat what frequent readers need, so that they copy nothing else.
-record(row, {
    version :: non_neg_integer(),
    state :: barrel_p2p_lifecycle_machine:state(),
    can_work :: boolean(),
    can_start :: boolean(),
    epoch :: {ok, pos_integer()} | waiting,
    drain_cause :: barrel_p2p_lifecycle_machine:drain_cause(),
    departure :: barrel_p2p_lifecycle_machine:departure(),
    is_handing_over :: boolean(),
    first_join_deadline :: integer() | none,
    machine :: barrel_p2p_lifecycle_machine:machine()
}).

%% #row{}, and {driver, pid() | undefined}
-define(TABLE, ?MODULE).

%%%===================================================================
%%% What the node may do
%%%===================================================================

%% @doc Returns the state as operators see it.
-spec state() -> barrel_p2p_lifecycle_machine:state().
state() ->
    read(#row.state).

%% @doc Whether singletons, shard children and reminders may run on this node.
-spec can_work() -> boolean().
can_work() ->
    read(#row.can_work).

%% @doc Whether further ones may start.
-spec can_start() -> boolean().
can_start() ->
    read(#row.can_start).

%% @doc Returns the epoch in which each map needs a first sync. Never raises.
-spec epoch() -> {ok, pos_integer()} | waiting.
epoch() ->
    read(#row.epoch, waiting).

%% @doc Whether this node drains. Never raises.
-spec is_draining() -> boolean().
is_draining() ->
    drain_cause() =/= none.

%% @doc Returns why this node drains. `expiry': its token is about to end. Never raises.
-spec drain_cause() -> barrel_p2p_lifecycle_machine:drain_cause().
drain_cause() ->
    read(#row.drain_cause, none).

%% @doc Returns whether this node drains or stops, and so gives up its vote. Never raises.
-spec departure() -> barrel_p2p_lifecycle_machine:departure().
departure() ->
    read(#row.departure, none).

%% @doc Whether this node keeps only the work that no other node can take. It does so in a drain,
%% and while the applications of a stopping VM stop. Never raises.
-spec is_handing_over() -> boolean().
is_handing_over() ->
    read(#row.is_handing_over, false).

%% @doc Whether a subject no longer counts for readiness.
-spec was_ready(barrel_p2p_lifecycle_machine:subject()) -> boolean().
was_ready(Subject) ->
    barrel_p2p_lifecycle_machine:was_ready(Subject, machine()).

%%%===================================================================
%%% What it waits for
%%%===================================================================

%% @doc Returns why tokens keep this node from its cluster. Like the next two, it never raises.
-spec reasons() -> [barrel_p2p_lifecycle_machine:reason()].
reasons() ->
    query(fun barrel_p2p_lifecycle_machine:reasons/1, []).

%% @doc Whether this node has lost its links because its clock and the members' differ about an expiry.
-spec is_refused() -> boolean().
is_refused() ->
    reasons() =:= [{token, refused}].

%% @doc Whether its token keeps this node from its cluster, so that it cannot tell who has gone.
-spec is_outside() -> boolean().
is_outside() ->
    reasons() =/= [].

%% @doc Returns the running nodes that are refused for their release. Never raises.
-spec older_nodes() -> #{node() => barrel_p2p_lifecycle_machine:standing()}.
older_nodes() ->
    query(fun barrel_p2p_lifecycle_machine:older_nodes/1, #{}).

%% @doc Returns those of them that keep this node from beginning its work. Never raises.
-spec awaited_upgrades() -> [node()].
awaited_upgrades() ->
    query(fun barrel_p2p_lifecycle_machine:awaited_upgrades/1, []).

%% @doc Returns which part of its join this node waits for.
-spec waits_for() -> [barrel_p2p_lifecycle_machine:wait()].
waits_for() ->
    barrel_p2p_lifecycle_machine:waits_for(machine()).

%% @doc Returns how many members are missing for a number in `min_members'.
-spec missing_members() -> non_neg_integer().
missing_members() ->
    barrel_p2p_lifecycle_machine:missing_members(machine()).

%% @doc Returns what `{min_members, majority}' waits for. Never raises.
-spec majority_wait() -> barrel_p2p_lifecycle_machine:majority_wait() | none.
majority_wait() ->
    query(fun barrel_p2p_lifecycle_machine:majority_wait/1, none).

%% @doc Returns the contacts if the work of this node waits because none of them answers. Never raises.
-spec silent_contacts() -> barrel_p2p_lifecycle_contacts:configured().
silent_contacts() ->
    query(fun barrel_p2p_lifecycle_machine:silent_contacts/1, []).

%% @doc Returns how far the start of this node is.
-spec start_status() -> barrel_p2p_lifecycle_machine:start_status().
start_status() ->
    barrel_p2p_lifecycle_machine:start_status(machine()).

%% @doc Whether this node has just started, and has not waited for renewed tokens yet.
-spec may_await_renewals() -> boolean().
may_await_renewals() ->
    barrel_p2p_lifecycle_machine:may_await_renewals(machine()).

%%%===================================================================
%%% Its joins
%%%===================================================================

%% @doc Whether this node has joined its contacts or found none, and has not left.
-spec has_joined() -> boolean().
has_joined() ->
    barrel_p2p_lifecycle_machine:has_joined(machine()).

%% @doc Returns whether this node has left and has not been asked to join since. `name_lost': it left
%% because another node has its name. Like the rest of this section, it never raises.
-spec left() -> false | left | name_lost.
left() ->
    query(fun barrel_p2p_lifecycle_machine:left/1, false).

%% @doc Returns the outcomes of the joins.
-spec contacts() -> barrel_p2p_lifecycle_contacts:contacts().
contacts() ->
    query(fun barrel_p2p_lifecycle_machine:contacts/1, barrel_p2p_lifecycle_contacts:new([])).

%% @doc Returns why the last join of each contact failed, unless it has become a member since.
-spec failures() -> #{node() => Reason :: term()}.
failures() ->
    barrel_p2p_lifecycle_contacts:failures(contacts()).

%% @doc Returns the last state of the contacts from DNS, or an empty map before the first one.
-spec dns() -> barrel_p2p_dns_contacts:status() | #{}.
dns() ->
    barrel_p2p_lifecycle_contacts:dns(contacts()).

%% @doc Returns for how many milliseconds at most the first join may still bring services.
-spec first_join_ms() -> non_neg_integer().
first_join_ms() ->
    case read(#row.first_join_deadline, none) of
        none -> 0;
        Deadline -> barrel_p2p_time:time_left(Deadline)
    end.

%% @doc Whether a contact is no reachable member now, or may stand for such a node.
-spec has_silent_contacts() -> boolean().
has_silent_contacts() ->
    Named = lists:delete(node(), barrel_p2p_contacts:names()),
    not lists:all(fun barrel_p2p_directory:is_member/1, Named) orelse has_silent_addresses().

has_silent_addresses() ->
    case {barrel_p2p_contacts:unnamed(), dns()} of
        {[], _} -> may_lack_contacts();
        {_, #{pending := false, incomplete := false, failed := []}} -> barrel_p2p_directory:size() =:= 0;
        {_, _} -> true
    end.

%% A node that is set up for a cluster may have been started without its token. Several such nodes can
%% meet, for example because their Raft servers connect.
may_lack_contacts() ->
    IsForCluster = is_alive() andalso barrel_p2p_mode:min_members() =:= majority,
    IsUnconfigured = barrel_p2p_contacts:all() =:= [] andalso not barrel_p2p_token:is_configured(),
    IsForCluster andalso (IsUnconfigured orelse barrel_p2p_directory:size() =:= 0).

%%%===================================================================
%%% Events
%%%===================================================================

%% @doc Applies an event, and sends the driver `{barrel_p2p_lifecycle, Effects}'. The change is visible
%% on return.
-spec report(barrel_p2p_lifecycle_machine:event()) -> ok.
report(Event) ->
    Effects = handle_event(Event),
    case ets:lookup_element(?TABLE, driver, 2) of
        Driver when is_pid(Driver), Effects =/= [] ->
            Driver ! {?MODULE, Effects},
            ok;
        _ ->
            ok
    end.

%% @doc Like {@link report/1}, for the driver itself.
-spec handle_event(barrel_p2p_lifecycle_machine:event()) -> [barrel_p2p_lifecycle_machine:effect()].
handle_event(Event) ->
    [#row{version = Version, machine = Before}] = ets:lookup(?TABLE, row),
    {Effects, After} = barrel_p2p_lifecycle_machine:handle_event(barrel_p2p_time:now_ms(), Event, Before),
    case After =:= Before orelse replace_row(Version, After) of
        true ->
            ok = maybe_notify_first_join(Before, After),
            Effects;
        false ->
            handle_event(Event)
    end.

maybe_notify_first_join(Before, After) ->
    Deadline = barrel_p2p_lifecycle_machine:first_join_deadline(Before),
    case barrel_p2p_lifecycle_machine:first_join_deadline(After) of
        none when Deadline =/= none -> barrel_p2p_listeners:send(?MODULE, first_join_changed);
        _ -> ok
    end.

%% @doc Sets the driver. It must then apply `started', which makes up for the effects that it has missed.
-spec set_driver(pid()) -> ok.
set_driver(Pid) ->
    true = ets:insert(?TABLE, {driver, Pid}),
    ok.

%% @doc Reads the contacts for the event `configured'. Never raises.
-spec configured_contacts() -> barrel_p2p_lifecycle_contacts:configured().
configured_contacts() ->
    Labels = lists:map(fun barrel_p2p_contacts:label/1, barrel_p2p_contacts:unnamed()),
    lists:delete(node(), barrel_p2p_contacts:names()) ++ Labels.

%%%===================================================================
%%% Internal
%%%===================================================================

%% @private The supervisor of the application owns the table.
-spec create_table(barrel_p2p_mode:situation()) -> ok.
create_table(Situation) ->
    Naming = to_naming(Situation),
    ?TABLE = ets:new(?TABLE, [named_table, public, {read_concurrency, true}]),
    Machine = barrel_p2p_lifecycle_machine:new(Naming, #{
        min_members => min_members(Naming),
        search => to_search(Situation),
        contacts => configured_contacts(),
        contact_retry_ms => barrel_p2p_config:get(contact_retry_ms)
    }),
    true = ets:insert(?TABLE, [to_row(0, Machine), {driver, undefined}]),
    ok.

to_naming(task) -> unnamed;
to_naming(_Situation) -> named.

to_search(development) -> brief;
to_search(_Situation) -> thorough.

%% Unit tests and development shells share the configuration of a cluster, and can reach no voter.
min_members(Naming) ->
    case {start_rule(), Naming, barrel_p2p_endpoint:name(undefined)} of
        {Rule, named, undefined} when Rule =:= majority; Rule =:= a_contact -> 1;
        {Rule, _, _} -> Rule
    end.

start_rule() ->
    case barrel_p2p_mode:awaits_contact() of
        true -> a_contact;
        false -> barrel_p2p_mode:min_members()
    end.

%% Fails if another process has replaced the row since it had this version.
replace_row(Version, Machine) ->
    Pattern = erlang:make_tuple(record_info(size, row), '_', [{1, row}, {#row.version, Version}]),
    ets:select_replace(?TABLE, [{Pattern, [], [{const, to_row(Version + 1, Machine)}]}]) =:= 1.

to_row(Version, Machine) ->
    #row{
        version = Version,
        state = barrel_p2p_lifecycle_machine:state(Machine),
        can_work = barrel_p2p_lifecycle_machine:can_work(Machine),
        can_start = barrel_p2p_lifecycle_machine:can_start(Machine),
        epoch = barrel_p2p_lifecycle_machine:epoch(Machine),
        drain_cause = barrel_p2p_lifecycle_machine:drain_cause(Machine),
        departure = barrel_p2p_lifecycle_machine:departure(Machine),
        is_handing_over = barrel_p2p_lifecycle_machine:is_handing_over(Machine),
        first_join_deadline = barrel_p2p_lifecycle_machine:first_join_deadline(Machine),
        machine = Machine
    }.

machine() ->
    read(#row.machine).

query(Read, Default) ->
    try machine() of
        Machine -> Read(Machine)
    catch
        error:badarg -> Default
    end.

read(Field) ->
    ets:lookup_element(?TABLE, row, Field).

read(Field, Default) ->
    try
        read(Field)
    catch
        error:badarg -> Default
    end.
