%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Encodes the announcement of a node, and checks the announcements and messages of the others. Pure.
%%% docs/reference/wire.md has the formats.
-module(barrel_p2p_voter_wire).

%% API
-export([encode_member/1, decode_member/1, is_message/1]).

-define(PHASES, [joining, waiting, fetched, working, leaving, left]).

%% @doc Returns the entry of a node. Its directory record has the other keys.
-spec encode_member(barrel_p2p_voter_policy:member()) -> map().
encode_member(#{published := Value} = Member) ->
    Keys = [disk, original, phase, is_current, needs_value, has_unused_data, stuck_at],
    Entry = maps:with(Keys, Member),
    case Value of
        none -> Entry#{published => none};
        _ -> Entry#{published => barrel_p2p_voter_value:encode(Value)}
    end.

%% @doc The inverse of {@link encode_member/1}, for any term.
-spec decode_member(term()) -> {ok, map()} | error.
%% A node of the previous release announces this phase while it takes no part in the agreement.
decode_member(#{phase := previous} = Entry) ->
    decode_member(Entry#{phase := joining});
decode_member(#{
    disk := Disk,
    original := Original,
    phase := Phase,
    is_current := IsCurrent,
    needs_value := NeedsValue,
    has_unused_data := HasUnusedData,
    stuck_at := StuckAt,
    published := Published
} = Entry) when is_boolean(IsCurrent), is_boolean(NeedsValue), is_boolean(HasUnusedData) ->
    IsValid =
        is_disk(Disk) andalso
            (Original =:= none orelse is_disk(Original)) andalso
            lists:member(Phase, ?PHASES) andalso
            (StuckAt =:= none orelse barrel_p2p_voter_value:is_id(StuckAt)),
    case {IsValid, barrel_p2p_voter_value:decode(Published)} of
        {true, {ok, Value}} -> {ok, Entry#{published := Value}};
        {true, error} when Published =:= none -> {ok, Entry};
        _ -> error
    end;
decode_member(_Invalid) ->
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
