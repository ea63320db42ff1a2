%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Agrees on the voters of a cluster. Pure.
%%%
%%% The algorithm is the logless reconfiguration of MongoDB (Schultz et al., 2021), with the joint
%%% consensus of Raft, so that one change can replace any number of voters. As in Elasticsearch, a
%%% first value starts from placeholders, and exactly half may consent with the oldest voter.
%%%
%%% <b>Invariant: within a lineage, the set changes only with the consent of the former set, and each
%%% quorum knows what an earlier quorum has granted or stored.</b>
%%%
%%% Each node is an acceptor. The coordinator of {@link barrel_p2p_voter_policy} is also a proposer:
%%%
%%% <pre>
%%%            the policy wants a set
%%%   idle ----------------------------> prepare    the voters promise to refuse lower terms
%%%    ^ ^                                  |
%%%    | |  a newer value, or no consent    v
%%%    | +------------------------------ confirm    they accept (old, old) under this term
%%%    |          from any step             |       (until here, a departure ends the change)
%%%    |                                    v
%%%    |  tick            a higher term   joint     they accept (old, new), and answer with their duties
%%%    +------- resting &lt;--------------     |
%%%    |          from any step             v
%%%    |                                 gather     the proposer fetches the writes that those name
%%%    |                                    |
%%%    |                                    v
%%%    |                                  carry     the new set takes the duties over
%%%    |                                    |
%%%    |                                    v
%%%    +-------------------------------- settle     it accepts (new, new)
%%% </pre>
%%%
%%% A founding, and a change that another proposer has left unfinished, skip `confirm'. The
%%% <em>duties</em> of a voter are what quorums rely on: open leases, the highest fence, and its
%%% writes to maps.
%%%
%%% The driver writes {@link stored/1} to disk, and lets quorums see the value, before it sends an answer.
%%% It performs all other effects before that write, because no term is used twice.
%%% Values also spread without requests: a few nodes publish theirs, and each node adopts the best one.
-module(barrel_p2p_voter_machine).

%% API
-export([new/2, new_disk/1, handle_event/3]).
%% Reading
-export([stored/1, value/1, current/2, complete_view/2, check_retirement/2]).

-export_type([machine/0, stored/0, event/0, effect/0, message/0, duties/0, answer_id/0, force/0]).

-type name() :: barrel_p2p_voter_value:name().
-type disk() :: barrel_p2p_voter_value:disk().
-type voter() :: barrel_p2p_voter_value:voter().
-type value() :: barrel_p2p_voter_value:value().
-type term_number() :: barrel_p2p_voter_value:term_number().
-type view() :: barrel_p2p_voter_member:view().
-type step() :: prepare | confirm | joint | gather | carry | settle.
-type force() :: barrel_p2p_voter_force:cause() | restarted | forget.
-type answer_id() :: {term_number(), step()}.
-type stored() :: #{
    disk := disk(),
    %% the disk of which this one is a restored copy, until it votes under its own id
    original := disk() | none,
    %% the highest term that this disk has promised
    term := term_number(),
    value := value() | none,
    %% the highest fence that it has taken over
    fence := non_neg_integer(),
    awaited := barrel_p2p_voter_memory:awaited(),
    %% when the node last worked, neither it nor its cluster had stored data
    was_stateless := boolean()
}.
-type duties() :: #{
    leases := [{Name :: term(), Holder :: term(), Ms :: non_neg_integer()}],
    %% for so long, leases may be open that the voter has forgotten in a restart
    silent_ms := non_neg_integer(),
    fence := non_neg_integer(),
    marks := [{name(), Mark :: term()}]
}.
-type message() ::
    {prepare, term_number(), barrel_p2p_voter_value:id()}
    | {confirm | joint | settle, value()}
    | {gather | carry, value(), duties()}
    | {answer, answer_id(), disk(), duties() | none}
    | {refusal, term_number(), value() | none}
    %% the sender runs on this disk, and the receiver on a copy
    | {original, disk()}.
-type event() ::
    %% the view has changed
    check
    %% the timer of `set_timer' has ended
    | tick
    | {message, From :: name(), message()}
    %% a cold start has ended, also by `force-start'
    | restarted
    %% an operator gives a voter up
    | {forget, name()}
    %% the disk has lost its data, and goes on under another id
    | lost_data.
-type effect() ::
    {send, [name()], message()}
    %% take these duties over, if any; then answer, with the own ones or with `none'
    | {answer, To :: name(), answer_id(), TakeOver :: duties() | none, with_duties | without_duties}
    %% send `tick' after the period of repetitions, unless one is due already
    | set_timer
    %% grant no lease until those of unknown voters have ended
    | keep_silent
    | {forced, force(), Without :: [name()]}
    | {lost_to_rival, Winner :: name()}.

-record(change, {
    step :: step(),
    term :: term_number(),
    %% the set that the change leads to
    target :: barrel_p2p_voter_value:set(),
    %% the value whose sets count in this step. From `confirm' on, it is the one that is proposed
    value :: value(),
    duties = none :: duties() | none,
    answers = #{} :: #{voter() => duties() | none}
}).

-record(machine, {
    stored :: stored(),
    nonce :: binary(),
    proposer = idle :: idle | resting | #change{},
    %% the value in the announcement of this node
    published = none :: value() | none,
    seen = #{} :: barrel_p2p_voter_memory:seen(),
    %% the members that have been silent since before the value, and so do not know it
    outsiders = [] :: [name()],
    has_retired = false :: boolean(),
    %% at the last check
    had_quorum = false :: boolean()
}).

-opaque machine() :: #machine{}.

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns the machine of a process that starts. The nonce must be unique.
-spec new(stored(), Nonce :: binary()) -> machine().
new(Stored, Nonce) ->
    #machine{stored = Stored, nonce = Nonce}.

%% @doc Returns the state of an empty disk, whose id follows from a unique term.
-spec new_disk(Unique :: term()) -> stored().
new_disk(Unique) ->
    <<Bytes:8/binary, _/binary>> = erlang:md5(term_to_binary(Unique)),
    Term = barrel_p2p_voter_value:first_term(),
    #{
        disk => binary:encode_hex(Bytes),
        original => none,
        term => Term,
        value => none,
        fence => 0,
        awaited => barrel_p2p_voter_memory:no_awaited(),
        was_stateless => false
    }.

%% @doc Applies an event. The machine itself supplies what it knows of the own member of the view.
-spec handle_event(event(), view(), machine()) -> {[effect()], machine()}.
handle_event(Event, #{silent := Silent} = View, Before) ->
    {Effects, After} = apply_event(Event, View, Before),
    {Effects, After#machine{outsiders = list_outsiders(Silent, Before, After)}}.

list_outsiders(Silent, #machine{stored = #{value := Same}} = Before, #machine{stored = #{value := Same}}) ->
    [Name || Name <- Before#machine.outsiders, lists:member(Name, Silent)];
list_outsiders(Silent, _Before, _After) ->
    Silent.

apply_event(check, View, Machine) ->
    run([fun observe/2, fun check_change/2, fun begin_change/2, fun publish/2], View, Machine);
apply_event(tick, View, Machine) ->
    Steps = [fun observe/2, fun check_change/2, fun repeat_step/2, fun begin_change/2],
    run(Steps ++ [fun publish_if_unknown/2, fun publish/2], View, Machine);
apply_event({message, From, Message}, View, Before) ->
    {Effects, After} = handle_message(From, Message, View, Before),
    case is_changing(After) orelse After =:= Before of
        true -> {Effects, After};
        false -> then_check(Effects, View, After)
    end;
apply_event(restarted, View, #machine{stored = #{awaited := Before} = Stored} = Machine) ->
    Awaited = barrel_p2p_voter_memory:keep_present(complete_view(View, Machine), Before),
    Begun = Machine#machine{stored = Stored#{awaited := Awaited}},
    {Effects, Forced} = force_without_quorum(restarted, own_set(View, Begun), View, Begun),
    then_check(Effects, View, Forced);
apply_event({forget, Name}, View, Machine) ->
    {Effects, Forced} = forget(Name, complete_view(View, Machine), Machine),
    then_check(Effects, View, Forced);
apply_event(lost_data, View, Machine) ->
    apply_event(check, View, replace_disk(Machine)).

%% @doc Returns what the disk must have.
-spec stored(machine()) -> stored().
stored(#machine{stored = Stored}) ->
    Stored.

%% @doc Returns the value of this node. One that is only presumed is from the lists of an earlier release.
-spec value(machine()) -> value() | none.
value(#machine{stored = #{value := Value}}) ->
    Value.

%% @doc Like {@link value/1}, but presumes the listed members if there is no value.
-spec current(view(), machine()) -> value().
current(#{listed := Names}, #machine{stored = #{value := none}}) ->
    barrel_p2p_voter_value:presume([{Name, Name} || Name <- lists:usort(Names)], 0);
current(_View, Machine) ->
    value(Machine).

%% @doc Fills in the own member of a view. That member is also the announcement of this node.
-spec complete_view(view(), machine()) -> view().
complete_view(#{name := Name, members := Members} = View, #machine{stored = Stored} = Machine) ->
    #{disk := Disk, original := Original, value := Value, awaited := Awaited} = Stored,
    Known = (map_get(Name, Members))#{disk => Disk, original => Original},
    Identified = View#{members := Members#{Name := Known}},
    Own = Known#{
        needs_value := map_get(needs_value, Known) andalso not barrel_p2p_voter_value:is_agreed(Value),
        stores_nothing := stores_nothing(Known, Stored),
        has_retired => Machine#machine.has_retired,
        awaits_copies => awaits_copies(Known, Awaited, Identified),
        stuck_at => find_stuck_id(Value, Identified),
        published => Machine#machine.published
    },
    View#{
        members := Members#{Name := Own},
        silent := map_get(silent, View) -- Machine#machine.outsiders,
        seen => Machine#machine.seen,
        awaited => Awaited
    }.

%% @doc Returns how far this node is with giving up its vote, if it departs.
-spec check_retirement(view(), machine()) -> barrel_p2p_voter_policy:retirement().
check_retirement(_View, #machine{proposer = #change{term = Term, step = Step}}) ->
    {pending, {Term, Step}};
check_retirement(View, #machine{stored = #{value := Value}} = Machine) ->
    case barrel_p2p_voter_value:is_agreed(Value) of
        true -> barrel_p2p_voter_policy:check_retirement(Value, complete_view(View, Machine));
        false -> last
    end.

%% An empty disk cannot know that, because the application may open its first map at any time.
stores_nothing(#{is_stateless := true}, #{was_stateless := true}) -> true;
stores_nothing(#{stores_nothing := MayNotStore}, _Stored) -> MayNotStore.

awaits_copies(#{phase := waiting}, #{uncopied := Uncopied}, View) ->
    barrel_p2p_voter_value:select(barrel_p2p_voter_member:present(View), Uncopied) =/= Uncopied;
awaits_copies(_Own, _Awaited, _View) ->
    false.

find_stuck_id(none, _View) ->
    none;
find_stuck_id(Value, View) ->
    case barrel_p2p_voter_member:is_stuck(Value, View) of
        true -> barrel_p2p_voter_value:id(Value);
        false -> none
    end.

is_changing(#machine{proposer = Proposer}) ->
    is_record(Proposer, change).

run(Steps, View, Machine) ->
    Run = fun(Step, {Earlier, Before}) ->
        {Effects, After} = Step(complete_view(View, Before), Before),
        {Earlier ++ Effects, After}
    end,
    lists:foldl(Run, {[], Machine}, Steps).

then_check(Earlier, View, Machine) ->
    {Effects, Checked} = apply_event(check, View, Machine),
    {Earlier ++ Effects, Checked}.

%%%===================================================================
%%% The acceptor
%%%===================================================================

handle_message(From, {prepare, Term, Id}, _View, #machine{stored = Stored} = Machine) ->
    case may_answer(Term, Id, Stored) of
        true ->
            Answer = {answer, From, {Term, prepare}, none, without_duties},
            {[Answer], Machine#machine{stored = Stored#{term := Term}}};
        false ->
            refuse(From, Machine)
    end;
handle_message(_From, {original, Disk}, _View, #machine{stored = #{disk := Own}} = Machine) ->
    case Disk of
        Own -> {[], replace_disk(Machine)};
        _Former -> {[], Machine}
    end;
handle_message(From, {joint, Value}, _View, Machine) ->
    accept(From, joint, Value, {none, with_duties}, Machine);
handle_message(From, {Step, Value}, _View, Machine) ->
    accept(From, Step, Value, {none, without_duties}, Machine);
handle_message(From, {gather, Value, Duties}, _View, Machine) ->
    accept(From, gather, Value, {Duties, with_duties}, Machine);
handle_message(From, {carry, Value, Duties}, _View, Machine) ->
    accept(From, carry, Value, {Duties, without_duties}, Machine);
handle_message(From, {answer, Id, Disk, Duties}, View, Machine) ->
    count_answer(Id, {Disk, From}, Duties, View, Machine);
handle_message(_From, {refusal, Term, Value}, _View, Machine) ->
    {[], yield_to_term(Term, learn(Value, Machine))}.

may_answer(Term, _Id, #{term := Promised}) when Term < Promised ->
    false;
may_answer(_Term, _Id, #{value := none}) ->
    true;
may_answer(_Term, Id, #{value := Own}) ->
    lists:member(barrel_p2p_voter_value:compare(Id, barrel_p2p_voter_value:id(Own)), [same, newer]).

accept(From, Step, #{number := {Term, _}} = Value, {TakeOver, Reply}, Machine) ->
    case may_answer(Term, barrel_p2p_voter_value:id(Value), stored(Machine)) of
        true ->
            Accepted = store_fence(Step, TakeOver, learn(Value, Machine)),
            {[{answer, From, {Term, Step}, TakeOver, Reply}], Accepted};
        false ->
            refuse(From, Machine)
    end.

refuse(From, #machine{stored = #{term := Term, value := Value}} = Machine) ->
    {[{send, [From], {refusal, Term, Value}}], Machine}.

store_fence(carry, #{fence := Fence}, #machine{stored = #{fence := Known} = Stored} = Machine) ->
    Machine#machine{stored = Stored#{fence := max(Fence, Known)}};
store_fence(_Step, _Duties, Machine) ->
    Machine.

%% Any value that was proposed is safe to count by, so a node may take a newer one without a request.
learn(none, Machine) ->
    Machine;
learn(Value, #machine{stored = #{value := none}} = Machine) ->
    adopt(Value, Machine);
learn(Value, Machine) ->
    case compare(Value, value(Machine)) of
        newer -> adopt(Value, Machine);
        _ -> Machine
    end.

adopt(Value, Machine) ->
    (set_value(Value, Machine))#machine{proposer = idle}.

set_value(#{number := {Term, _}, new := Set} = Value, #machine{stored = Before} = Machine) ->
    #{disk := Disk, term := Promised} = Before,
    Stored = Before#{value := Value, term := max(Term, Promised)},
    case lists:keymember(Disk, 1, Set) of
        true -> Machine#machine{stored = Stored#{original := none}};
        false -> Machine#machine{stored = Stored}
    end.

compare(First, Second) ->
    barrel_p2p_voter_value:compare(barrel_p2p_voter_value:id(First), barrel_p2p_voter_value:id(Second)).

%%%===================================================================
%%% The proposer
%%%===================================================================

begin_change(#{name := Name} = View, #machine{proposer = idle} = Machine) ->
    Value = current(View, Machine),
    case barrel_p2p_voter_policy:decide(Value, View) of
        {change, Target} ->
            case barrel_p2p_voter_policy:find_coordinator(Value, View) of
                {ok, Name} -> prepare(Target, Value, View, Machine);
                _ -> {[], Machine}
            end;
        {force, Cause} ->
            force_by_itself(Cause, View, Machine);
        none ->
            {[], Machine}
    end;
begin_change(_View, #machine{proposer = resting} = Machine) ->
    {[set_timer], Machine};
begin_change(_View, Machine) ->
    {[], Machine}.

prepare(Target, Value, View, #machine{stored = Stored} = Machine) ->
    Term = next_term(Machine),
    Change = #change{step = prepare, term = Term, target = Target, value = Value},
    begin_step(Change, View, Machine#machine{stored = Stored#{term := Term}}).

next_term(#machine{stored = #{disk := Disk, term := {Round, _, _}}, nonce = Nonce}) ->
    {Round + 1, Disk, Nonce}.

begin_step(#change{step = prepare} = Change, View, Machine) ->
    {request(Change, View), Machine#machine{proposer = Change}};
begin_step(#change{term = Term}, _View, #machine{stored = #{term := Promised}} = Machine) when
    Promised > Term
->
    {[], Machine#machine{proposer = resting}};
begin_step(#change{value = Value} = Begun, View, Machine) ->
    Change = Begun#change{answers = #{}},
    {request(Change, View), set_value(Value, Machine#machine{proposer = Change})}.

request(Change, View) ->
    [{send, list_unanswered(Change, View), to_message(Change)}, set_timer].

to_message(#change{step = prepare, term = Term, value = Value}) ->
    {prepare, Term, barrel_p2p_voter_value:id(Value)};
to_message(#change{step = Step, value = Value, duties = Duties}) when Step =:= gather; Step =:= carry ->
    {Step, Value, Duties};
to_message(#change{step = Step, value = Value}) ->
    {Step, Value}.

list_unanswered(#change{step = gather}, #{name := Name}) ->
    [Name];
list_unanswered(#change{answers = Answers} = Change, View) ->
    Counted = count_by(Change),
    [
        Name
     || {_Disk, Name} = Member <- barrel_p2p_voter_member:present(View),
        not is_map_key(Member, Answers),
        barrel_p2p_voter_value:has_voter(Member, Counted)
    ].

%% Returns the sets whose consent a step needs. A newcomer that belongs to a rival does not promise.
count_by(#change{step = prepare, value = Value, target = Target}) -> Value#{new := Target};
count_by(#change{step = carry, value = #{new := New} = Value}) -> Value#{stage := shared, old := New};
count_by(#change{value = Value}) -> Value.

count_answer({Term, Step}, Voter, Duties, View, #machine{proposer = #change{term = Term, step = Step}} = Machine) ->
    #change{answers = Answers} = Before = Machine#machine.proposer,
    Change = Before#change{answers = Answers#{Voter => Duties}},
    Complete = complete_view(View, Machine),
    case is_complete(Change, Complete) of
        true -> finish_step(Change, Complete, Machine);
        false -> {[], Machine#machine{proposer = Change}}
    end;
count_answer(_Outdated, _Voter, _Duties, _View, Machine) ->
    {[], Machine}.

is_complete(#change{step = gather}, _View) ->
    true;
%% The new set would inherit the silence of a voter, so the answers of the others are worth a wait.
is_complete(#change{step = joint} = Change, View) ->
    has_consent(Change, View) andalso
        (find_silence(Change) =:= 0 orelse list_unanswered(Change, View) =:= []);
is_complete(Change, View) ->
    has_consent(Change, View).

has_consent(#change{answers = Answers} = Change, View) ->
    is_enough(maps:keys(Answers), Change, View).

%% The view may still show voters that are cut off, so the answers must allow the change too.
is_enough(Voters, #change{step = prepare, target = Target, value = Value} = Change, View) ->
    barrel_p2p_voter_policy:may_begin(Voters, Target, Value, View) andalso
        barrel_p2p_voter_value:has_consent(Voters, count_by(Change));
is_enough(Voters, Change, _View) ->
    barrel_p2p_voter_value:has_consent(Voters, count_by(Change)).

finish_step(#change{step = prepare, value = Value} = Change, View, Machine) ->
    case barrel_p2p_voter_value:is_settled(Value) of
        true -> propose(confirm, map_get(old, Value), Change, View, Machine);
        false -> propose(joint, Change#change.target, Change, View, Machine)
    end;
finish_step(#change{step = confirm, target = Target} = Change, View, Machine) ->
    propose(joint, Target, Change, View, Machine);
finish_step(#change{step = joint} = Change, View, Machine) ->
    begin_step(Change#change{step = gather, duties = merge_duties(Change)}, View, Machine);
%% One mark of the proposer now covers those of all voters.
finish_step(#change{step = gather, duties = Duties, answers = Answers} = Change, View, Machine) ->
    Marks = lists:append([Own || #{marks := Own} <- maps:values(Answers)]),
    begin_step(Change#change{step = carry, duties = Duties#{marks := Marks}}, View, Machine);
finish_step(#change{step = carry, term = Term, value = Joint} = Change, View, Machine) ->
    Value = barrel_p2p_voter_value:settle(Term, Joint),
    begin_step(Change#change{step = settle, value = Value}, View, Machine);
%% The voters that depart wait for this. The announcement of the value takes longer.
finish_step(#change{step = settle, value = Value}, #{members := Members}, Machine) ->
    Departing = [Name || {Name, #{departure := Departure}} <- maps:to_list(Members), Departure =/= none],
    {[{send, Departing, {settle, Value}}], Machine#machine{proposer = idle}}.

propose(Step, Set, #change{term = Term, value = Value} = Change, #{time := Time} = View, Machine) ->
    Proposed = barrel_p2p_voter_value:propose(Set, Term, Time, Value),
    begin_step(Change#change{step = Step, value = Proposed}, View, Machine).

merge_duties(Change) ->
    All = maps:values(list_old_answers(Change)),
    Leases = lists:append([Own || #{leases := Own} <- All]),
    %% of equal keys, the last one stays
    Longest = maps:from_list([{{Name, Holder}, Ms} || {Name, Holder, Ms} <- lists:sort(Leases)]),
    #{
        leases => [{Name, Holder, Ms} || {{Name, Holder}, Ms} <- maps:to_list(Longest)],
        silent_ms => find_silence(Change),
        fence => lists:max([Fence || #{fence := Fence} <- All]),
        marks => lists:append([Marks || #{marks := Marks} <- All])
    }.

list_old_answers(#change{value = #{old := Old}, answers = Answers}) ->
    IsOld = fun(Voter, _Duties) -> barrel_p2p_voter_value:select([Voter], Old) =/= [] end,
    maps:filter(IsOld, Answers).

%% Returns the time after which the old voters that know all their leases have consent.
find_silence(#change{value = #{old := Old} = Value} = Change) ->
    Silences = [{Ms, Voter} || {Voter, #{silent_ms := Ms}} <- maps:to_list(list_old_answers(Change))],
    IsEnough = fun(Limit) ->
        Informed = [Voter || {Ms, Voter} <- Silences, Ms =< Limit],
        barrel_p2p_voter_value:has_consent(Informed, Value#{new := Old})
    end,
    {value, Silence} = lists:search(IsEnough, lists:usort([Ms || {Ms, _Voter} <- Silences])),
    Silence.

repeat_step(_View, #machine{proposer = idle} = Machine) ->
    {[], Machine};
repeat_step(_View, #machine{proposer = resting} = Machine) ->
    {[], Machine#machine{proposer = idle}};
repeat_step(View, #machine{proposer = Change} = Machine) ->
    case Change#change.step =:= joint andalso has_consent(Change, View) of
        true -> finish_step(Change, View, Machine);
        false -> {request(Change, View), Machine}
    end.

%% A change that cannot go on ends. The next coordinator finds its value, and finishes that.
check_change(View, #machine{proposer = #change{answers = Answers} = Change} = Machine) ->
    Voters = maps:keys(Answers) ++ barrel_p2p_voter_member:present(View),
    case is_enough(Voters, Change, View) andalso is_useful(Change, View) of
        true -> {[], Machine};
        false -> {[], Machine#machine{proposer = idle}}
    end;
check_change(_View, Machine) ->
    {[], Machine}.

%% Nodes that are stopped together do not announce that at the same moment.
is_useful(#change{step = Step, value = Value, target = Target}, View) when
    Step =:= prepare; Step =:= confirm
->
    not (barrel_p2p_voter_value:is_settled(Value) andalso barrel_p2p_voter_policy:is_outdated(Target, View));
is_useful(#change{step = gather, duties = #{marks := Marks}}, #{members := Members}) ->
    lists:all(fun({Name, _Mark}) -> is_map_key(Name, Members) end, Marks);
is_useful(_Change, _View) ->
    true.

%% The pause keeps two proposers with different views from raising the term in turn.
yield_to_term(Term, #machine{stored = #{term := Promised} = Stored} = Machine) ->
    Raised = Machine#machine{stored = Stored#{term := max(Term, Promised)}},
    case Machine#machine.proposer of
        #change{term = Own} when Own < Term -> Raised#machine{proposer = resting};
        _ -> Raised
    end.

%%%===================================================================
%%% Forces
%%%===================================================================

force_by_itself(_Cause, _View, #machine{stored = #{value := none}} = Machine) ->
    {[], Machine};
force_by_itself(Cause, View, Machine) ->
    {Effects, Forced} = force_without_quorum(Cause, own_set(View, Machine), View, Machine),
    {More, Begun} = begin_change(complete_view(View, Forced), Forced),
    {maybe_keep_silent(value(Machine), View) ++ Effects ++ More, Begun}.

%% Each of two voters knows all leases.
maybe_keep_silent(#{old := [_, _] = Set, new := Set} = Value, View) ->
    case barrel_p2p_voter_value:has_voter(barrel_p2p_voter_member:own_voter(View), Value) of
        true -> [];
        false -> [keep_silent]
    end;
maybe_keep_silent(_Value, _View) ->
    [keep_silent].

own_set(#{name := Name} = View, #machine{stored = #{disk := Disk}}) ->
    case barrel_p2p_voter_member:own(View) of
        #{may_vote := true} -> [{Disk, Name}];
        #{may_vote := false} -> []
    end.

forget(_Name, _View, #machine{stored = #{value := none}} = Machine) ->
    {[], Machine};
forget(Name, View, #machine{stored = #{value := Value}} = Machine) ->
    Missing = barrel_p2p_voter_member:missing(Value, View),
    Forgotten = [Voter || {_Disk, Other} = Voter <- Missing, Other =:= Name],
    Remaining = barrel_p2p_voter_value:voters(Value) -- Forgotten,
    case {Forgotten, identify(Remaining, View)} of
        {[], _} -> {[], Machine};
        {_, []} -> force_without_quorum(forget, own_set(View, Machine), View, Machine);
        {_, Set} -> force_without_quorum(forget, Set, View, Machine)
    end.

%% Replaces the placeholders of reachable members.
identify(Set, #{members := Members}) ->
    Identify = fun({Key, _Name} = Voter) ->
        case Members of
            #{Key := #{disk := Disk}} -> {Disk, Key};
            #{} -> Voter
        end
    end,
    lists:uniq(fun({Disk, _Name}) -> Disk end, lists:map(Identify, Set)).

force_without_quorum(_Cause, Set, _View, #machine{stored = #{value := Value}} = Machine) when
    Set =:= []; Value =:= none
->
    {[], Machine};
force_without_quorum(Cause, Set, #{time := Time} = Partial, #machine{stored = #{value := Value}} = Machine) ->
    View = complete_view(Partial, Machine),
    case barrel_p2p_voter_member:has_quorum(Value, View) of
        true ->
            {[], Machine};
        false ->
            Forced = barrel_p2p_voter_value:force(Set, next_term(Machine), Time, Value),
            Effect = {forced, Cause, list_given_up(Value, Set, View)},
            {[Effect], (adopt(Forced, Machine))#machine{published = Forced}}
    end.

list_given_up(Value, Set, #{members := Members} = View) ->
    Restored = [Original || #{original := Original} <- maps:values(Members)],
    Missing = barrel_p2p_voter_member:missing(Value, View) -- Set,
    [Name || {Disk, Name} <- Missing, not lists:member(Disk, Restored)].

%%%===================================================================
%%% What the other members announce
%%%===================================================================

observe(View, Before) ->
    {Notices, Separated} = separate_from_copies(View, Before),
    {Effects, Adopted} = adopt_best(View, Separated),
    {Notices ++ Effects, remember(View, drop_unneeded(View, Adopted))}.

remember(View, #machine{stored = #{value := Value, awaited := Awaited} = Stored} = Machine) ->
    HasQuorum = barrel_p2p_voter_member:has_quorum(Value, View),
    Machine#machine{
        stored = Stored#{
            awaited := barrel_p2p_voter_memory:update_awaited(Value, View, Awaited),
            was_stateless := was_stateless(barrel_p2p_voter_member:own(View), Stored)
        },
        seen = barrel_p2p_voter_memory:update_seen(Value, View, Machine#machine.seen),
        has_retired = has_retired(barrel_p2p_voter_member:own(View), HasQuorum, View, Machine),
        had_quorum = HasQuorum
    }.

%% The maps are not open yet in a start, and may be closed already in a stop.
was_stateless(#{phase := working, departure := none} = Own, #{value := Value}) ->
    Value =:= none andalso maps:get(is_stateless, Own, false);
was_stateless(_Own, #{was_stateless := Before}) ->
    Before.

%% A drain that begins after the loss of the quorum retires no voter, and so allows no force.
has_retired(#{departure := drain, has_retired := false}, true, View, #machine{stored = #{value := Value}}) ->
    barrel_p2p_voter_value:select([barrel_p2p_voter_member:own_voter(View)], map_get(new, Value)) =:= [];
has_retired(#{departure := none, has_retired := true}, true, View, #machine{stored = #{value := Value}}) ->
    Own = barrel_p2p_voter_member:own_voter(View),
    not (barrel_p2p_voter_value:is_settled(Value) andalso barrel_p2p_voter_value:has_voter(Own, Value));
has_retired(#{has_retired := HasRetired}, _HasQuorum, _View, _Machine) ->
    HasRetired.

%% Two nodes that run on copies of one disk must count as two. The younger cannot distinguish the older
%% from its own last run under another name, so the older one has to say that it runs.
separate_from_copies(#{name := Name, members := Members} = View, Machine) ->
    #{disk := Disk, incarnation := Own} = barrel_p2p_voter_member:own(View),
    {Younger, Releases} = lists:unzip([
        {Other, Release}
     || {Other, #{disk := Same, incarnation := Theirs, release := Release}} <- maps:to_list(Members),
        Same =:= Disk,
        {Theirs, Other} > {Own, Name}
    ]),
    case {Younger, lists:member(previous, Releases)} of
        {[], _} -> {[], Machine};
        {_, false} -> {[{send, Younger, {original, Disk}}, set_timer], Machine};
        {_, true} -> {[], replace_disk(Machine)}
    end.

replace_disk(#machine{stored = #{disk := Former} = Stored, nonce = Nonce} = Machine) ->
    #{disk := Disk} = new_disk({Former, Nonce}),
    Machine#machine{stored = Stored#{disk := Disk, original := none}, proposer = idle}.

adopt_best(#{name := Name, members := Members} = View, Machine) ->
    Others = [
        {Value, Other, Member}
     || {Other, #{published := #{} = Value} = Member} <- maps:to_list(Members),
        Other =/= Name,
        barrel_p2p_voter_value:is_agreed(Value) orelse needs_presumed(View)
    ],
    Own =
        case value(Machine) of
            none -> [];
            Stored -> [{Stored, Name, barrel_p2p_voter_member:own(View)}]
        end,
    case choose_best(Own ++ Others) of
        {Value, Winner, _Member} when Winner =/= Name -> adopt_from(Winner, Value, Machine);
        _ -> {[], Machine}
    end.

%% A lineage ranks as high as its best holder. Of equal values, the first one stays.
choose_best([]) ->
    none;
choose_best([First | Others] = Holders) ->
    Ranks = maps:groups_from_list(fun({Value, _, _}) -> map_get(lineage, Value) end, fun rank/1, Holders),
    RankOf = fun(#{lineage := Lineage}) -> lists:max(map_get(Lineage, Ranks)) end,
    Choose = fun({Value, _, _} = Holder, {BestValue, _, _} = Best) ->
        Order = compare(Value, BestValue),
        case Order =:= newer orelse (Order =:= rival andalso RankOf(Value) > RankOf(BestValue)) of
            true -> Holder;
            false -> Best
        end
    end,
    lists:foldl(Choose, First, Others).

rank({Value, _Name, Member}) ->
    case barrel_p2p_voter_member:is_working(Member) of
        true -> barrel_p2p_voter_value:rank(Value, working);
        false -> barrel_p2p_voter_value:rank(Value, starting)
    end.

%% The followers of a force had no quorum, and the quorums of one set share a voter in any lineage. In
%% both cases nothing has run twice.
adopt_from(Winner, Value, #machine{stored = #{value := #{stage := shared} = Own}, had_quorum = true} = Machine) ->
    HasSameVoters = barrel_p2p_voter_value:voters(Value) =:= barrel_p2p_voter_value:voters(Own),
    case compare(Value, Own) of
        rival when not HasSameVoters -> {[{lost_to_rival, Winner}], adopt(Value, Machine)};
        _ -> {[], adopt(Value, Machine)}
    end;
adopt_from(_Winner, Value, Machine) ->
    {[], adopt(Value, Machine)}.

%% The list of an earlier release would grow stale in a cluster that agrees on no value.
drop_unneeded(View, #machine{stored = #{value := #{} = Value} = Stored} = Machine) ->
    IsAgreed = barrel_p2p_voter_value:is_agreed(Value),
    case IsAgreed orelse needs_presumed(View) orelse not barrel_p2p_voter_member:has_quorum(Value, View) of
        true -> Machine;
        false -> Machine#machine{stored = Stored#{value := none}}
    end;
drop_unneeded(_View, Machine) ->
    Machine.

needs_presumed(View) ->
    barrel_p2p_voter_member:is_needed(View) orelse not barrel_p2p_voter_member:has_working_voter(View).

%%%===================================================================
%%% Publishing
%%%===================================================================

%% An announcement reaches all members, so few nodes publish a value, and only between changes. In a
%% cold start each node does, because the first one to begin must know them all.
publish(_View, #machine{stored = #{value := none}} = Machine) ->
    {[], Machine#machine{published = none}};
publish(_View, #machine{proposer = #change{}} = Machine) ->
    {[], Machine};
publish(#{name := Name} = View, #machine{stored = #{value := Value}, published = Published} = Machine) ->
    case barrel_p2p_voter_policy:find_coordinator(Value, View) of
        {ok, Other} when Other =/= Name ->
            case is_known(Value, Other, View) of
                true -> {[], Machine#machine{published = none}};
                false when Published =:= none -> {[set_timer], Machine};
                false -> {[], Machine#machine{published = Value}}
            end;
        _OwnOrNone ->
            {[], Machine#machine{published = Value}}
    end.

%% The coordinator may have missed a change, or have another view.
publish_if_unknown(_View, #machine{stored = #{value := none}} = Machine) ->
    {[], Machine};
publish_if_unknown(View, #machine{stored = #{disk := Own, value := Value}} = Machine) ->
    #{number := {{_Round, Proposer, _Nonce}, _Version}} = Value,
    IsProposerPresent = Proposer =/= Own andalso lists:keymember(Proposer, 1, barrel_p2p_voter_member:present(View)),
    case IsProposerPresent orelse is_changing(Machine) of
        true -> {[], Machine};
        false -> {[], Machine#machine{published = Value}}
    end.

%% Whether the coordinator, or a node with a lower name, publishes this value.
is_known(Value, Coordinator, #{name := Name, members := Members} = View) ->
    #{published := Own} = barrel_p2p_voter_member:own(View),
    Publishers = [Other || {Other, #{published := Same}} <- maps:to_list(Members), Same =:= Value],
    Precedes = fun(Other) -> Other =:= Coordinator orelse Other < Name orelse Own =:= none end,
    lists:any(Precedes, Publishers).
