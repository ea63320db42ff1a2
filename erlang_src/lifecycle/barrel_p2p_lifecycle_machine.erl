%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The state of a node. Pure; times are monotonic milliseconds.
%%%
%%% <pre>
%%%   unnamed
%%%      | gets a name
%%%      v       a member is up
%%%   searching ---------------> syncing &lt;-------------------------+ the first member of a node
%%%      |                          | has members and entries      | that was alone, or the one
%%%      | no answer                v                              | that completes min_members
%%%      +---------------------> applying ---> fetching &lt;---> complete
%%%                               |    ^              has its maps
%%%                               v    |
%%%                              waiting       for a majority, for renewed tokens, or
%%%                                            until the members of older releases have gone
%%%
%%%   any phase -- a leave ---------------> left ------ a join ----------> syncing
%%%   any phase -- its token ends --------> shut_out -- a valid token ---> searching
%%%   any phase -- members refuse that ---> refused --- is admitted -----> searching
%%% </pre>
%%%
%%% Each step from `applying' to `fetching' begins an <em>epoch</em>, in which every map has a first
%%% sync. The <em>role</em> is what the node may do. It outlasts a return to an earlier phase, so that
%%% running work goes on. Any host can send a refusal, so a `refused' node keeps its work too.
%%%
%%% A number for `min_members', or the rule `a_contact', holds back only the role. The node passes
%%% the phases all the same, so that its maps work. The rule `majority' holds back the epoch too.
-module(barrel_p2p_lifecycle_machine).

%% API
-export([new/2, handle_event/3]).
-export([state/1, can_work/1, can_start/1, epoch/1, drain_cause/1, has_joined/1, left/1]).
-export([departure/1, is_handing_over/1, first_join_deadline/1]).
-export([reasons/1, waits_for/1, missing_members/1, start_status/1, majority_wait/1]).
-export([silent_contacts/1]).
-export([was_ready/2, may_await_renewals/1, contacts/1, older_nodes/1, awaited_upgrades/1]).

-export_type([machine/0, event/0, effect/0, state/0, reason/0, wait/0, start_status/0]).
-export_type([drain_cause/0, subject/0, majority_wait/0, standing/0, departure/0]).

-type phase() ::
    unnamed | searching | syncing | {applying, Request :: pos_integer()} | waiting | fetching
    | complete | left | refused | {shut_out, expired | revoked}.
%% A `leading' node takes part in `lead' and `place'. A `working' one also runs children and reminders.
-type role() :: returning | joining | leading | working.
-type state() :: joining | syncing | working | draining | left | shut_out.
-type drain_cause() :: none | request | expiry.
-type departure() :: none | drain | stop.
%% The stop of the VM. After SIGTERM it is `signalled', and a handler of the application may delay it.
%% It has `begun' before the first application stops, and cannot be called off then.
-type stop() :: none | signalled | begun.
%% What counts for readiness only until the node has been ready once.
-type subject() :: data | leases | cookie.
-type timer() :: search | redial | other_contacts | sync | renewal.
-type round() :: pos_integer().
%% A `brief' search finds only the nodes that answer at once, and no refusal prolongs it.
-type search() :: thorough | brief.
-type majority_wait() ::
    {voters | contacts | began_alone | unresolved | refusing | unused_data | fetching, [binary()]}.
%% Other members have accepted an older `member'. A `stranger' has only met this node.
-type standing() :: member | stranger.

-type event() ::
    barrel_p2p_lifecycle_contacts:event()
    | timeout
    %% the node has got a name; its endpoint has closed for good
    | {named, barrel_p2p_lifecycle_contacts:configured()} | closed
    %% the outcome of a request to join, and an accepted request to leave
    | {join, accepted | refused} | leave
    %% events of the gossip node
    | joined | name_lost | services_complete | {older_node, node(), standing() | gone}
    %% answers to effects
    | {applied, Request :: pos_integer()}
    | {maps, Epoch :: pos_integer(), synced | unsynced}
    | {renewal, barrel_p2p_lifecycle_renewal:event()}
    | {majority, round(), reached | majority_wait()}
    %% an operator lets the node work although its contacts are silent
    | force_start
    | {token, valid | expiring | expired | revoked} | refused | admitted
    %% a caller begins or ends a stop or a leave
    | {leaving, 1 | -1}
    | {drain, drain_cause()}
    | {stop, stop()}
    | {ready, subject()}.
-type effect() ::
    %% the state, the epoch or the status of the start has changed; answer with `maps'
    changed
    %% send `timeout' then
    | {set_timer, At :: integer()}
    %% send `applied' when all processes have handled the internal entries so far
    | {apply_entries, Request :: pos_integer()}
    %% dial the contacts and former members, and report them as after a start
    | search_cluster
    | check_renewals
    %% no part of the machine knows this event; log it
    | {unexpected, Event :: term()}
    %% the node could start work until this event
    | interrupted
    | barrel_p2p_lifecycle_renewal:effect().

-type reason() ::
    {token, expired | revoked | refused} | {rejoining, barrel_p2p_lifecycle_renewal:awaited()}.
-type wait() ::
    {searching, [node() | string()]}
    | {refused_by, [barrel_p2p_lifecycle_contacts:failure()]}
    | syncing.
%% For the rule `majority'. A start is `settled' when each contact has been joined or has failed.
-type start_status() :: {waiting, round(), dialling | settled} | joining | working.

-record(machine, {
    phase :: phase(),
    search :: search(),
    role = joining :: role(),
    timers = #{} :: #{timer() => At :: integer() | infinity},
    epoch = {ended, 0} :: {current | ended, non_neg_integer()},
    requests = 0 :: non_neg_integer(),
    %% What the node has of its cluster. With `nothing', the next member begins a sync.
    known = nothing :: nothing | a_member | entries,
    min_members :: {Wanted :: pos_integer(), Seen :: [node()]} | a_contact | enough
        | {majority, round(), reached | majority_wait()},
    contacts :: barrel_p2p_lifecycle_contacts:contacts(),
    %% The first dial sets this, once.
    first_join = not_begun :: not_begun | {until, At :: integer()},
    renewal = barrel_p2p_lifecycle_renewal:new() :: barrel_p2p_lifecycle_renewal:wait(),
    %% the running nodes that the gossip node refuses for their release
    older = #{} :: #{node() => standing()},
    %% A request to join resets this at once, whereas the phase `left' ends with the first neighbour.
    left = false :: false | left | name_lost,
    leaving_callers = 0 :: non_neg_integer(),
    drain = none :: drain_cause(),
    stop = none :: stop(),
    was_ready = [] :: [subject()],
    redial_ms :: pos_integer(),
    %% of the current event, newest first
    effects = [] :: [effect()]
}).

-opaque machine() :: #machine{}.

%% A contact that does not answer fails within `auth_handshake_timeout', 10 s by default.
-define(SEARCH_MS, 15000).
%% A running shell on the same machine answers within this time, and may have newer data.
-define(BRIEF_SEARCH_MS, 500).
%% The gossip node retries with a backoff of up to a minute, which is too slow for a node that waits.
-define(REDIAL_MS, 5000).
%% How long a node with a member waits for its other contacts, because that member may be new too. A
%% node that was joined by a busy cluster may get no event at the end of the sync, and then also
%% waits this long.
-define(OTHER_CONTACTS_MS, 2000).
%% The longest wait for the sync with a contact that has answered.
-define(SYNC_MS, 60000).
%% A join takes a few round trips. A lookup must end well before the 5 s of a `gen_server:call'.
-define(FIRST_JOIN_MS, 2000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns the machine of an application that starts. The event `started' begins its search.
%% With `a_contact' the node must meet one member, unless its contacts name no other node.
-spec new(named | unnamed, Settings) -> machine() when
    Settings :: #{
        min_members := pos_integer() | majority | a_contact,
        search => search(),
        contacts := barrel_p2p_lifecycle_contacts:configured(),
        contact_retry_ms := pos_integer()
    }.
new(Naming, #{min_members := Min, contacts := Configured, contact_retry_ms := RetryMs} = Settings) ->
    Machine = #machine{
        phase = searching,
        search = maps:get(search, Settings, thorough),
        timers = #{search => infinity},
        min_members = new_min_members(Min),
        contacts = barrel_p2p_lifecycle_contacts:new(Configured),
        redial_ms = max(?REDIAL_MS, RetryMs)
    },
    case {Naming, Configured} of
        {unnamed, _} -> begin_epoch(Machine#machine{phase = unnamed});
        {named, []} -> promote(leading, end_contact_wait(Machine));
        {named, _} -> Machine
    end.

new_min_members(1) -> enough;
new_min_members(a_contact) -> a_contact;
new_min_members(majority) -> {majority, 1, {fetching, []}};
new_min_members(Wanted) -> {Wanted, []}.

%% @doc Applies an event.
-spec handle_event(Now :: integer(), event(), machine()) -> {[effect()], machine()}.
handle_event(Now, Event, #machine{phase = Phase, contacts = Contacts} = Before) ->
    Noted = Before#machine{contacts = barrel_p2p_lifecycle_contacts:handle_event(Event, Contacts)},
    Moved = transition(Phase, Event, Now, Noted),
    Recorded = record_event(Event, Now, Moved),
    #machine{effects = Effects} = After = advance(Now, Recorded),
    Derived = changes(Before, After) ++ timer_changes(Event, Before, After),
    {lists:reverse(Effects, Derived), After#machine{effects = []}}.

%% @doc Returns the state as operators see it.
-spec state(machine()) -> state().
state(#machine{phase = {shut_out, _}}) -> shut_out;
state(#machine{phase = left}) -> left;
state(#machine{leaving_callers = Callers}) when Callers > 0 -> left;
state(#machine{role = Role}) when Role =:= joining; Role =:= returning -> joining;
state(#machine{drain = Cause, stop = Stop}) when Cause =/= none; Stop =:= begun -> draining;
state(#machine{phase = complete, role = working}) -> working;
state(#machine{}) -> syncing.

%% @doc Whether singletons, shard children and reminders may run.
-spec can_work(machine()) -> boolean().
can_work(#machine{role = Role, leaving_callers = Callers}) ->
    Role =:= working andalso Callers =:= 0.

%% @doc Whether further ones may start.
-spec can_start(machine()) -> boolean().
can_start(#machine{phase = Phase} = Machine) ->
    Phase =:= complete andalso can_work(Machine).

%% @doc Returns the number of the current epoch.
-spec epoch(machine()) -> {ok, pos_integer()} | waiting.
epoch(#machine{epoch = {current, Number}}) -> {ok, Number};
epoch(#machine{epoch = {ended, _}}) -> waiting.

%% @doc Returns why the node drains.
-spec drain_cause(machine()) -> drain_cause().
drain_cause(#machine{drain = Cause}) ->
    Cause.

%% @doc Returns whether the node drains or stops. A leave counts as a stop.
-spec departure(machine()) -> departure().
departure(#machine{phase = left}) -> stop;
departure(#machine{leaving_callers = Callers, stop = Stop}) when Callers > 0; Stop =/= none -> stop;
departure(#machine{drain = none}) -> none;
departure(#machine{}) -> drain.

%% @doc Whether the node drains, or its VM has begun to stop.
-spec is_handing_over(machine()) -> boolean().
is_handing_over(#machine{drain = Cause, stop = Stop}) ->
    Cause =/= none orelse Stop =:= begun.

%% @doc Whether the node has joined its contacts or found none, and has not left.
-spec has_joined(machine()) -> boolean().
has_joined(#machine{phase = Phase, role = Role} = Machine) ->
    lists:member(Role, [leading, working]) orelse lists:member(Phase, [waiting, fetching, complete]) orelse
        silent_contacts(Machine) =/= [].

%% @doc Returns until when the first join may bring services, if a contact has neither synced nor
%% failed. One sync is not enough, because that contact may be a new node too. The time may have passed.
-spec first_join_deadline(machine()) -> At :: integer() | none.
first_join_deadline(#machine{first_join = {until, At}, left = false, contacts = Contacts}) ->
    case barrel_p2p_lifecycle_contacts:is_dialling(Contacts) of
        true -> At;
        false -> none
    end;
first_join_deadline(#machine{}) ->
    none.

%% @doc Returns whether the node has left, and has not been asked to join since.
-spec left(machine()) -> false | left | name_lost.
left(#machine{left = Left}) ->
    Left.

%% @doc Returns why tokens keep the node from its cluster.
-spec reasons(machine()) -> [reason()].
reasons(#machine{phase = {shut_out, Cause}}) ->
    [{token, Cause}];
reasons(#machine{phase = refused}) ->
    [{token, refused}];
reasons(#machine{role = Role} = Machine) ->
    case unrenewed(Machine) of
        [] when Role =/= returning -> [];
        Awaited -> [{rejoining, Awaited}]
    end.

%% @doc Returns why there is no epoch, apart from {@link majority_wait/1} and {@link reasons/1}.
-spec waits_for(machine()) -> [wait()].
waits_for(#machine{phase = searching, contacts = Contacts} = Machine) ->
    case {barrel_p2p_lifecycle_contacts:refusals(Contacts), majority_wait(Machine)} of
        {[], none} -> [{searching, barrel_p2p_lifecycle_contacts:sought(Contacts)}];
        {[], _} -> [];
        {Refusals, _} -> [{refused_by, Refusals}]
    end;
waits_for(#machine{phase = syncing}) ->
    [syncing];
waits_for(#machine{phase = {applying, _}, known = Known}) when Known =/= nothing ->
    [syncing];
waits_for(#machine{}) ->
    [].

%% @doc Returns how many members the node has yet to see, or to sync with, for a number in
%% `min_members'.
-spec missing_members(machine()) -> non_neg_integer().
missing_members(#machine{min_members = {Wanted, Seen}}) -> max(1, Wanted - 1 - length(Seen));
missing_members(#machine{}) -> 0.

%% @doc Returns what the rule `majority' waits for.
-spec majority_wait(machine()) -> majority_wait() | none.
majority_wait(#machine{min_members = {majority, _, {_, _} = Wait}}) -> Wait;
majority_wait(#machine{}) -> none.

%% @doc Returns the contacts if the rule `a_contact' holds this node back because none of them answers.
%% Dials that have no outcome yet, and refusals, are other reasons.
-spec silent_contacts(machine()) -> barrel_p2p_lifecycle_contacts:configured().
silent_contacts(#machine{min_members = a_contact, known = nothing, contacts = Contacts} = Machine) ->
    case has_found_nothing(Machine) of
        true -> barrel_p2p_lifecycle_contacts:configured(Contacts);
        false -> []
    end;
silent_contacts(#machine{}) ->
    [].

has_found_nothing(#machine{phase = searching, contacts = Contacts} = Machine) ->
    barrel_p2p_lifecycle_contacts:outcome(Contacts) =:= all_failed andalso
        barrel_p2p_lifecycle_contacts:refusals(Contacts) =:= [] andalso
        not is_beside_older(Machine);
has_found_nothing(#machine{phase = {applying, _}}) ->
    true;
has_found_nothing(#machine{phase = Phase}) ->
    Phase =:= fetching orelse Phase =:= complete.

%% @doc Returns how far the start is. The event `majority' answers `waiting'.
-spec start_status(machine()) -> start_status().
start_status(#machine{phase = left}) ->
    joining;
start_status(#machine{phase = {shut_out, _}}) ->
    joining;
start_status(#machine{role = working}) ->
    working;
start_status(#machine{phase = Phase}) when Phase =:= unnamed; Phase =:= refused ->
    joining;
start_status(#machine{min_members = {majority, _, reached}}) ->
    working;
start_status(#machine{leaving_callers = Callers}) when Callers > 0 ->
    joining;
start_status(#machine{min_members = {majority, Round, _}, contacts = Contacts}) ->
    case barrel_p2p_lifecycle_contacts:is_settled(Contacts) of
        true -> {waiting, Round, settled};
        false -> {waiting, Round, dialling}
    end;
start_status(#machine{}) ->
    joining.

%% @doc Whether a subject no longer counts for readiness.
-spec was_ready(subject(), machine()) -> boolean().
was_ready(Subject, #machine{was_ready = Subjects} = Machine) ->
    lists:member(Subject, Subjects) orelse (Subject =:= data andalso can_start(Machine)).

%% @doc Whether the node has just started, and has not waited for renewals yet.
-spec may_await_renewals(machine()) -> boolean().
may_await_renewals(#machine{epoch = Epoch, renewal = Renewal}) ->
    Epoch =:= {ended, 0} andalso not barrel_p2p_lifecycle_renewal:has_begun(Renewal).

%% @doc Returns the outcomes of the joins.
-spec contacts(machine()) -> barrel_p2p_lifecycle_contacts:contacts().
contacts(#machine{contacts = Contacts}) ->
    Contacts.

%% @doc Returns the running nodes that are refused for their release.
-spec older_nodes(machine()) -> #{node() => standing()}.
older_nodes(#machine{older = Older}) ->
    Older.

%% @doc Returns those of them that keep this node from beginning its work, which they may run too. A
%% stranger does not hold up a node that has found its cluster.
-spec awaited_upgrades(machine()) -> [node()].
awaited_upgrades(#machine{role = working}) ->
    [];
awaited_upgrades(#machine{phase = searching, older = Older}) ->
    lists:sort(maps:keys(Older));
awaited_upgrades(#machine{older = Older}) ->
    lists:sort([Node || {Node, member} <- maps:to_list(Older)]).

%%%===================================================================
%%% Transitions by an event
%%%===================================================================

transition(unnamed, {named, Configured}, Now, #machine{contacts = Before} = Machine) ->
    search(Now, Machine#machine{contacts = barrel_p2p_lifecycle_contacts:set_named(Configured, Before)});
transition(unnamed, _Event, _Now, Machine) ->
    Machine;
transition(_Phase, {token, Ended}, _Now, Machine) when Ended =:= expired; Ended =:= revoked ->
    suspend({shut_out, Ended}, joining, Machine);
transition({shut_out, _}, {token, _Valid}, Now, #machine{left = false} = Machine) ->
    return(Now, Machine);
transition({shut_out, _}, {token, _Valid}, _Now, Machine) ->
    leave(Machine);
transition({shut_out, _}, _Event, _Now, Machine) ->
    Machine;
transition(_Phase, Event, _Now, Machine) when Event =:= leave; Event =:= name_lost ->
    leave(Machine);
transition(left, joined, Now, #machine{left = false} = Machine) ->
    sync(Now, require_majority(Machine));
transition(left, Event, Now, Machine) when Event =:= started; Event =:= closed ->
    search(Now, require_majority(Machine));
transition(left, _Event, _Now, Machine) ->
    Machine;
transition(refused, admitted, Now, Machine) ->
    return(Now, Machine);
transition(refused, _Event, _Now, Machine) ->
    Machine;
transition(_Phase, refused, _Now, #machine{role = working} = Machine) ->
    suspend(refused, working, Machine);
transition(_Phase, refused, _Now, Machine) ->
    suspend(refused, joining, Machine);
transition(_Phase, Event, Now, #machine{epoch = {ended, _}} = Machine) when
    Event =:= started; Event =:= restarted; Event =:= closed
->
    search(Now, Machine);
transition(_Phase, force_start, _Now, Machine) ->
    case silent_contacts(Machine) of
        [] -> Machine;
        [_ | _] -> begin_without_contacts(Machine)
    end;
transition(_Phase, {node_up, Node}, Now, Machine) ->
    IsFirst = Machine#machine.known =:= nothing,
    case IsFirst orelse is_awaited(Node, Machine) orelse completes_min_members(Node, Machine) of
        true -> sync(Now, Machine);
        false -> Machine
    end;
%% A node that returns may never have lost this member.
transition(_Phase, {contact_joined, Node, member}, Now, Machine) ->
    case is_awaited(Node, Machine) of
        true -> sync(Now, Machine);
        false -> Machine
    end;
transition(searching, {remembered, []}, _Now, #machine{contacts = Contacts} = Machine) ->
    case barrel_p2p_lifecycle_contacts:sought(Contacts) =:= [] andalso not must_wait(Machine) of
        true -> fetch(Machine);
        false -> Machine
    end;
transition(searching, {majority, Round, reached}, _Now, #machine{min_members = {majority, Round, _}} = M) ->
    apply_entries(M);
transition(searching, Event, Now, #machine{search = thorough, timers = Timers} = Machine) ->
    case barrel_p2p_lifecycle_contacts:brings_refusal(Event) of
        true -> Machine#machine{timers = Timers#{search => Now + ?SEARCH_MS}};
        false -> Machine
    end;
transition({applying, Request}, {applied, Request}, _Now, Before) ->
    Machine = accept_members(Before),
    case must_wait(Machine) of
        true -> enter(waiting, #{}, yield_to_older(Machine));
        false -> fetch(Machine)
    end;
transition(_Phase, {maps, Epoch, synced}, _Now, #machine{epoch = {current, Epoch}} = Machine) ->
    promote(working, Machine#machine{phase = complete});
transition(_Phase, {maps, Epoch, unsynced}, _Now, #machine{epoch = {current, Epoch}} = Machine) ->
    Machine#machine{phase = fetching};
transition(_Phase, _Event, _Now, Machine) ->
    Machine.

search(Now, #machine{search = Search} = Machine) ->
    enter(searching, #{search => Now + search_ms(Search)}, end_epoch(Machine#machine{known = nothing})).

search_ms(thorough) -> ?SEARCH_MS;
search_ms(brief) -> ?BRIEF_SEARCH_MS.

sync(Now, Machine) ->
    Timers = #{other_contacts => Now + ?OTHER_CONTACTS_MS, sync => Now + ?SYNC_MS},
    enter(syncing, Timers, end_epoch(Machine#machine{known = a_member})).

apply_entries(#machine{requests = Last} = Machine) ->
    Request = Last + 1,
    emit({apply_entries, Request}, enter({applying, Request}, #{}, Machine#machine{requests = Request})).

%% A node without contacts has led from its start.
yield_to_older(#machine{role = leading} = Machine) ->
    case awaited_upgrades(Machine) of
        [] -> Machine;
        [_ | _] -> Machine#machine{role = joining}
    end;
yield_to_older(Machine) ->
    Machine.

fetch(#machine{role = returning} = Machine) ->
    fetch(Machine#machine{role = joining});
fetch(Machine) ->
    promote(leading, begin_epoch(enter(fetching, #{}, Machine))).

%% The maps of a node that has left are as complete as they can be, unless it needs a majority.
leave(Machine) ->
    Left = suspend(left, joining, Machine),
    case {epoch(Left), majority_wait(Left)} of
        {waiting, none} -> begin_epoch(Left);
        _ -> Left
    end.

suspend(Phase, Role, Machine) ->
    Machine#machine{phase = Phase, role = Role, timers = #{}, renewal = barrel_p2p_lifecycle_renewal:new()}.

return(Now, #machine{role = Role, contacts = Contacts, was_ready = Subjects} = Machine) ->
    Reset = Machine#machine{
        contacts = barrel_p2p_lifecycle_contacts:forget_outcomes(Contacts),
        was_ready = lists:delete(data, Subjects)
    },
    Searching = emit(search_cluster, search(Now, Reset)),
    case Role of
        working -> Searching;
        _ -> require_majority(Searching#machine{role = returning})
    end.

enter(Phase, Timers, #machine{timers = Running} = Machine) ->
    Machine#machine{phase = Phase, timers = maps:merge(maps:with([renewal], Running), Timers)}.

begin_epoch(#machine{epoch = {_, Last}} = Machine) ->
    Machine#machine{epoch = {current, Last + 1}}.

end_epoch(#machine{epoch = {_, Last}} = Machine) ->
    Machine#machine{epoch = {ended, Last}}.

%%%===================================================================
%%% Facts that every phase records
%%%===================================================================

record_event(Event, _Now, Machine) when Event =:= started; Event =:= closed ->
    Machine#machine{left = false, known = nothing, older = #{}};
record_event(restarted, _Now, Machine) ->
    Machine#machine{known = nothing, older = #{}};
record_event(left, _Now, Machine) ->
    Machine#machine{known = nothing};
record_event({older_node, Node, gone}, _Now, #machine{older = Older} = Machine) ->
    Machine#machine{older = maps:remove(Node, Older)};
record_event({older_node, Node, Standing}, _Now, #machine{older = Older} = Machine) ->
    Machine#machine{older = Older#{Node => Standing}};
record_event({join, accepted}, _Now, Machine) ->
    Machine#machine{left = false};
record_event({join, refused}, _Now, #machine{left = name_lost} = Machine) ->
    Machine#machine{left = left};
record_event(leave, _Now, #machine{left = false} = Machine) ->
    Machine#machine{left = left};
record_event(name_lost, _Now, Machine) ->
    Machine#machine{left = name_lost};
record_event({node_up, Node}, Now, Machine) ->
    update_renewal({returned, Node}, Now, add_member(Node, Machine));
record_event({contact_joined, Node, member}, Now, Machine) ->
    update_renewal({returned, Node}, Now, note_entries(Machine));
record_event({contact_joined, _Node, stranger}, _Now, Machine) ->
    note_entries(Machine);
record_event(services_complete, _Now, Machine) ->
    note_entries(Machine);
record_event({join_failed, Node, {auth, _}}, Now, Machine) ->
    update_renewal({answered, Node}, Now, Machine);
record_event({renewal, Event}, Now, Machine) ->
    update_renewal(Event, Now, Machine);
record_event({majority, Round, Status}, _Now, #machine{min_members = {majority, Round, {_, _}}} = M) ->
    M#machine{min_members = {majority, Round, Status}};
record_event({leaving, Change}, _Now, #machine{leaving_callers = Callers} = Machine) ->
    Machine#machine{leaving_callers = Callers + Change};
record_event({drain, Cause}, _Now, Machine) ->
    Machine#machine{drain = Cause};
record_event({stop, _Stop}, _Now, #machine{stop = begun} = Machine) ->
    Machine;
record_event({stop, Stop}, _Now, Machine) ->
    Machine#machine{stop = Stop};
record_event({ready, Subject}, _Now, #machine{was_ready = Subjects} = Machine) ->
    Machine#machine{was_ready = lists:usort([Subject | Subjects])};
record_event(timeout, Now, #machine{timers = Timers} = Machine) ->
    Due = [Timer || {Timer, At} <- maps:to_list(Timers), At =< Now],
    lists:foldl(fun handle_timer/2, Machine#machine{timers = maps:without(Due, Timers)}, Due);
record_event(Event, _Now, #machine{effects = Effects} = Machine) ->
    case is_expected(Event) of
        true -> Machine;
        false -> Machine#machine{effects = [{unexpected, Event} | Effects]}
    end.

%% These events change only the phase or the contacts, and may come too late for either.
is_expected({Tag, _}) ->
    lists:member(Tag, [applied, configured, dns, join, join_ended, named, node_down, remembered, token]);
is_expected({Tag, _, _}) ->
    lists:member(Tag, [dialling, join_failed, majority, maps]);
is_expected(Event) ->
    lists:member(Event, [admitted, force_start, joined, leave, refused]).

note_entries(#machine{known = a_member} = Machine) -> Machine#machine{known = entries};
note_entries(Machine) -> Machine.

handle_timer(redial, Machine) ->
    emit({dial, contacts_to_redial(Machine)}, Machine);
handle_timer(renewal, Machine) ->
    emit(check_renewals, Machine);
handle_timer(sync, #machine{contacts = Contacts} = Machine) ->
    Machine#machine{contacts = barrel_p2p_lifecycle_contacts:forget_dials(Contacts)};
%% `advance/2' notices that these no longer run.
handle_timer(Timer, Machine) when Timer =:= search; Timer =:= other_contacts ->
    Machine.

update_renewal(Event, Now, #machine{renewal = Before} = Machine) ->
    {Effects, Renewal} = barrel_p2p_lifecycle_renewal:handle_event(Now, Event, Before),
    lists:foldl(fun emit/2, Machine#machine{renewal = Renewal}, Effects).

%%%===================================================================
%%% Transitions by a condition
%%%===================================================================

advance(Now, Before) ->
    Dialling = maybe_begin_first_join(Now, Before),
    Machine = advance_phase(maybe_end_contact_wait(Dialling)),
    Redialling = keep_timer(redial, contacts_to_redial(Machine), Now + Machine#machine.redial_ms, Machine),
    keep_timer(renewal, unrenewed(Machine), Now + barrel_p2p_lifecycle_renewal:check_ms(), Redialling).

maybe_begin_first_join(Now, #machine{first_join = not_begun, contacts = Contacts} = Machine) ->
    case barrel_p2p_lifecycle_contacts:is_dialling(Contacts) of
        true -> Machine#machine{first_join = {until, Now + ?FIRST_JOIN_MS}};
        false -> Machine
    end;
maybe_begin_first_join(_Now, Machine) ->
    Machine.

advance_phase(#machine{phase = searching, timers = Timers, contacts = Contacts} = Machine) ->
    IsRefused = Machine#machine.search =:= thorough andalso barrel_p2p_lifecycle_contacts:refusals(Contacts) =/= [],
    case is_map_key(search, Timers) orelse IsRefused orelse must_wait(Machine) orelse is_beside_older(Machine) of
        true -> lead_alone(Machine);
        false -> apply_entries(Machine)
    end;
advance_phase(#machine{phase = syncing} = Machine) ->
    case has_synced(Machine) of
        true -> apply_entries(Machine);
        false -> Machine
    end;
advance_phase(#machine{phase = waiting} = Machine) ->
    case must_wait(Machine) of
        true -> Machine;
        false -> apply_entries(Machine)
    end;
advance_phase(Machine) ->
    Machine.

%% The first node of a cluster leads as soon as no contact can answer. One with a wrong token must not,
%% nor one whose cluster runs an older release.
lead_alone(#machine{role = Role, contacts = Contacts} = Machine) when Role =:= joining; Role =:= leading ->
    case {barrel_p2p_lifecycle_contacts:outcome(Contacts), is_beside_older(Machine)} of
        {_, true} -> Machine#machine{role = joining};
        {token_refused, false} -> Machine#machine{role = joining};
        {all_failed, false} -> promote(leading, Machine);
        {open, false} -> Machine
    end;
lead_alone(Machine) ->
    Machine.

is_beside_older(#machine{contacts = Contacts} = Machine) ->
    awaited_upgrades(Machine) =/= [] orelse barrel_p2p_lifecycle_contacts:has_older(Contacts).

has_synced(#machine{timers = #{other_contacts := _}, known = Known, contacts = Contacts}) ->
    Known =:= entries andalso not barrel_p2p_lifecycle_contacts:is_dialling(Contacts);
has_synced(#machine{contacts = Contacts}) ->
    not barrel_p2p_lifecycle_contacts:is_syncing(Contacts).

must_wait(Machine) ->
    majority_wait(Machine) =/= none orelse unrenewed(Machine) =/= [] orelse
        awaited_upgrades(Machine) =/= [].

is_awaited(_Node, #machine{phase = Phase}) when Phase =:= searching; Phase =:= waiting ->
    true;
is_awaited(Node, Machine) ->
    case unrenewed(Machine) of
        strangers -> true;
        Nodes -> lists:member(Node, Nodes)
    end.

unrenewed(#machine{renewal = Renewal}) ->
    barrel_p2p_lifecycle_renewal:awaited(Renewal).

contacts_to_redial(#machine{phase = Phase, contacts = Contacts} = Machine) ->
    case {Phase, majority_wait(Machine), silent_contacts(Machine)} of
        {_, _, [_ | _]} -> barrel_p2p_lifecycle_contacts:failed(Contacts);
        {searching, none, []} -> barrel_p2p_lifecycle_contacts:refusing(Contacts);
        {searching, _, []} -> barrel_p2p_lifecycle_contacts:failed(Contacts);
        {waiting, {_, _}, []} -> barrel_p2p_lifecycle_contacts:failed(Contacts);
        _ -> []
    end.

%% The timer runs for as long as there are nodes that it concerns.
keep_timer(Timer, [], _At, #machine{timers = Timers} = Machine) ->
    Machine#machine{timers = maps:remove(Timer, Timers)};
keep_timer(Timer, _Nodes, At, #machine{timers = Timers} = Machine) ->
    Machine#machine{timers = maps:merge(#{Timer => At}, Timers)}.

%%%===================================================================
%%% min_members
%%%===================================================================

promote(_Role, #machine{role = working} = Machine) -> Machine;
promote(Role, #machine{min_members = enough} = Machine) -> Machine#machine{role = Role};
promote(Role, #machine{min_members = {majority, _, reached}} = Machine) -> Machine#machine{role = Role};
promote(_Role, Machine) -> Machine.

require_majority(#machine{min_members = {majority, Round, _}} = Machine) ->
    Machine#machine{min_members = {majority, Round + 1, {fetching, []}}};
require_majority(Machine) ->
    Machine.

completes_min_members(Node, #machine{min_members = {Wanted, Seen}}) ->
    length(Seen) + 2 =:= Wanted andalso not lists:member(Node, Seen);
completes_min_members(_Node, #machine{}) ->
    false.

add_member(Node, #machine{min_members = {Wanted, Seen}} = Machine) when length(Seen) + 1 < Wanted ->
    Machine#machine{min_members = {Wanted, lists:usort([Node | Seen])}};
add_member(_Node, Machine) ->
    Machine.

%% Members count only when their entries are applied.
accept_members(#machine{min_members = {Wanted, Seen}} = Machine) when length(Seen) + 1 >= Wanted ->
    Machine#machine{min_members = enough};
accept_members(#machine{known = Known} = Machine) when Known =/= nothing ->
    end_contact_wait(Machine);
accept_members(Machine) ->
    Machine.

%% A lookup, or a change of the setting, can show at any time that there is no other contact.
maybe_end_contact_wait(#machine{min_members = a_contact, known = nothing, phase = Phase} = Machine) ->
    case {barrel_p2p_lifecycle_contacts:names_only_itself(Machine#machine.contacts), Phase} of
        {true, searching} -> end_contact_wait(Machine);
        {true, _} when Phase =:= fetching; Phase =:= complete -> begin_without_contacts(Machine);
        {_, _} -> Machine
    end;
maybe_end_contact_wait(Machine) ->
    Machine.

%% The node takes its roles in a new epoch.
begin_without_contacts(Machine) ->
    apply_entries(end_epoch(end_contact_wait(Machine))).

end_contact_wait(#machine{min_members = a_contact} = Machine) -> Machine#machine{min_members = enough};
end_contact_wait(Machine) -> Machine.

%%%===================================================================
%%% Effects
%%%===================================================================

emit(Effect, #machine{effects = Effects} = Machine) ->
    Machine#machine{effects = [Effect | Effects]}.

changes(Before, After) ->
    case {summarize(Before) =:= summarize(After), can_start(Before) andalso not can_start(After)} of
        {true, _} -> [];
        {false, true} -> [interrupted, changed];
        {false, false} -> [changed]
    end.

summarize(#machine{phase = Phase, role = Role, epoch = Epoch, leaving_callers = Callers} = Machine) ->
    {Phase, Role, Epoch, Callers > 0, start_status(Machine), silent_contacts(Machine)}.

%% A driver that has just started has no timers.
timer_changes(Event, Before, After) ->
    case {next_timeout(Before), next_timeout(After)} of
        {_, infinity} -> [];
        {At, At} when Event =/= started -> [];
        {_, At} -> [{set_timer, At}]
    end.

next_timeout(#machine{timers = Timers}) ->
    lists:min([infinity | maps:values(Timers)]).
