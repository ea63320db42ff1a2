%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Encodes the announcement of a node, and checks the announcements and messages of the others. Pure.
%%% docs/reference/wire.md has the formats.
-module(barrel_p2p_voter_wire).

%% API
-export([encode_own/1, decode_member/1, is_message/1]).

-define(PHASES, [joining, waiting, fetched, working]).
-define(DEPARTURES, [none, drain, stop]).
%% The previous release reads only `phase', and would count an atom here as a new one.
-define(STATE, <<"state">>).
-define(FLAGS, [is_uncopied, has_retired, awaits_copies, stores_nothing]).

%% @doc Returns the entry of the node that has this view. Its directory record has the other keys.
-spec encode_own(barrel_p2p_voter_member:view()) -> map().
encode_own(View) ->
    #{phase := Phase, departure := Departure} = Own = barrel_p2p_voter_member:own(View),
    Entry = maps:with([disk, original, is_current, needs_value, has_unused_data, stuck_at], Own),
    Flags = [Flag || Flag <- ?FLAGS, map_get(Flag, Own)],
    Entry#{
        phase => to_previous_phase(Own, View),
        ?STATE => lists:map(fun erlang:atom_to_binary/1, [Phase, Departure | Flags]),
        published => encode_value(map_get(published, Own))
    }.

encode_value(none) -> none;
encode_value(Value) -> barrel_p2p_voter_value:encode(Value).

%% The previous release removes a voter that has `left', and does not start with its data.
to_previous_phase(#{departure := none, phase := Phase}, _View) ->
    Phase;
to_previous_phase(#{departure := stop}, _View) ->
    left;
to_previous_phase(#{departure := drain, phase := Phase}, #{members := Members}) ->
    Staying = [Member || #{departure := none} = Member <- maps:values(Members)],
    case lists:any(fun barrel_p2p_voter_member:is_working/1, Staying) of
        true -> left;
        false -> Phase
    end.

%% @doc The inverse of {@link encode_own/1}, for any term.
-spec decode_member(term()) -> {ok, map()} | error.
decode_member(Entry) ->
    case {decode_disk(Entry), decode_state(Entry)} of
        {{ok, Disk}, {ok, State}} -> {ok, maps:merge(Disk, State)};
        _Invalid -> error
    end.

decode_state(#{?STATE := [Phase, Departure | Flags]}) when length(Flags) >= 0 ->
    case {select_atoms([Phase], ?PHASES), select_atoms([Departure], ?DEPARTURES)} of
        {[Known], [Going]} -> {ok, to_state(this, Known, Going, select_atoms(Flags, ?FLAGS))};
        _Unknown -> error
    end;
decode_state(#{?STATE := _Invalid}) ->
    error;
%% A node of the previous release that stops helps no other one to start.
decode_state(#{phase := leaving}) ->
    {ok, to_state(previous, joining, stop, [is_uncopied])};
decode_state(#{phase := left}) ->
    {ok, to_state(previous, joining, stop, [])};
%% It announces this phase while it takes no part in the agreement.
decode_state(#{phase := previous}) ->
    {ok, to_state(previous, joining, none, [])};
decode_state(#{phase := Phase}) ->
    case lists:member(Phase, ?PHASES) of
        true -> {ok, to_state(previous, Phase, none, [])};
        false -> error
    end;
decode_state(_Invalid) ->
    error.

select_atoms(Texts, Atoms) ->
    [Atom || Atom <- Atoms, lists:member(atom_to_binary(Atom), Texts)].

to_state(Release, Phase, Departure, Set) ->
    Flags = maps:from_list([{Flag, lists:member(Flag, Set)} || Flag <- ?FLAGS]),
    Flags#{release => Release, phase => Phase, departure => Departure}.

decode_disk(#{
    disk := Disk,
    original := Original,
    is_current := IsCurrent,
    needs_value := NeedsValue,
    has_unused_data := HasUnusedData,
    stuck_at := StuckAt,
    published := Published
} = Entry) when is_boolean(IsCurrent), is_boolean(NeedsValue), is_boolean(HasUnusedData) ->
    IsValid =
        is_disk(Disk) andalso
            (Original =:= none orelse is_disk(Original)) andalso
            (StuckAt =:= none orelse barrel_p2p_voter_value:is_id(StuckAt)),
    case {IsValid, barrel_p2p_voter_value:decode(Published)} of
        {true, {ok, Value}} -> {ok, maps:remove(?STATE, Entry#{published := Value})};
        {true, error} when Published =:= none -> {ok, maps:remove(?STATE, Entry)};
        _ -> error
    end;
decode_disk(_Invalid) ->
    error.

is_disk(Disk) ->
    is_binary(Disk) andalso byte_size(Disk) =:= 16 andalso binary:match(Disk, <<"@">>) =:= nomatch andalso
        barrel_p2p_voter_value:is_voter({Disk, Disk}).

%% @doc Whether a term is a {@type barrel_p2p_voter_machine:message()}.
-spec is_message(term()) -> boolean().
is_message({prepare, Term, Id}) ->
    barrel_p2p_voter_value:is_term(Term) andalso barrel_p2p_voter_value:is_id(Id);
is_message({Step, Value}) when Step =:= confirm; Step =:= joint; Step =:= settle ->
    is_value(Value);
is_message({Step, Value, Duties}) when Step =:= gather; Step =:= carry ->
    is_value(Value) andalso is_duties(Duties);
is_message({answer, {_Term, Step}, Disk, Duties}) when Step =:= joint; Step =:= gather ->
    is_disk(Disk) andalso is_duties(Duties);
is_message({answer, {_Term, _Step}, Disk, none}) ->
    is_disk(Disk);
is_message({refusal, Term, Value}) ->
    barrel_p2p_voter_value:is_term(Term) andalso (Value =:= none orelse is_value(Value));
is_message({original, Disk}) ->
    is_disk(Disk);
is_message(_Invalid) ->
    false.

is_value(#{lineage := _, stage := _, number := _, old := _, new := _} = Value) ->
    barrel_p2p_voter_value:decode(barrel_p2p_voter_value:encode(Value)) =:= {ok, Value};
is_value(_Invalid) ->
    false.

is_duties(#{leases := Leases, silent_ms := SilentMs, fence := Fence, marks := Marks}) when
    length(Leases) >= 0, length(Marks) >= 0, is_integer(Fence), Fence >= 0, Fence < 1 bsl 64
->
    is_ms(SilentMs) andalso lists:all(fun is_lease/1, Leases) andalso lists:all(fun is_mark/1, Marks);
is_duties(_Invalid) ->
    false.

is_lease({Name, {_Candidate, Attempt}, Ms}) -> is_binary(Name) andalso is_integer(Attempt) andalso is_ms(Ms);
is_lease(_Invalid) -> false.

is_mark({Name, _Mark}) -> is_binary(Name);
is_mark(_Invalid) -> false.

is_ms(Ms) ->
    is_integer(Ms) andalso Ms >= 0.
