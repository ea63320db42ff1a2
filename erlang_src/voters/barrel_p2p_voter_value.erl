%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The <em>value</em> on which a cluster agrees: its voters. Pure.
%%%
%%% A value has a number, an old set and a new set. The sets are equal except during a change.
%%% {@link barrel_p2p_voter_machine} makes the changes.
%%%
%%% The values that follow from each other by consent are one <em>lineage</em>. A founding or a force
%%% begins another. Values of different lineages are <em>rivals</em>.
-module(barrel_p2p_voter_value).

%% Making values
-export([presume/2, force/4, propose/4, settle/2, first_term/0]).
%% Reading them
-export([id/1, is_id/1, compare/2, rank/2, is_presumed/1, is_agreed/1, is_settled/1, voters/1, has_voter/2]).
%% Counting
-export([has_majority/2, has_consent/2, margin/2, select/2, missing/2]).
%% Values of other nodes
-export([encode/1, decode/1, is_term/1, is_voter/1]).

-export_type([value/0, id/0, term_number/0, set/0, voter/0, disk/0, name/0]).

%% The random id of a disk. It has no `@', so it is no node name.
-type disk() :: binary().
-type name() :: binary().
%% A disk with its last node name. In a <em>placeholder</em> the name stands for the disk, which is unknown.
-type voter() :: {disk() | name(), name()}.
%% The oldest voter first.
-type set() :: [voter()].
%% The nonce differs in each run of a proposer, so no term is used twice.
-type term_number() :: {Round :: non_neg_integer(), Proposer :: disk(), Nonce :: binary()}.
-type lineage() :: {FoundedAt :: integer(), Nonce :: binary()}.
%% `founding': the old set was never agreed. `alone': the lineage has not had a second voter.
-type stage() :: founding | alone | shared.
-type number_() :: {term_number(), Version :: integer()}.
-type value() :: #{lineage := lineage(), stage := stage(), number := number_(), old := set(), new := set()}.
%% What a request names in place of a whole value.
-type id() :: {lineage(), stage(), number_()}.

%% A node name has at most 255 characters.
-define(MAX_NAME_BYTES, 1020).

%%%===================================================================
%%% Making values
%%%===================================================================

%% @doc Returns the term of a disk that has promised nothing.
-spec first_term() -> term_number().
first_term() ->
    {0, <<>>, <<>>}.

%% @doc Returns the value that a founding starts from. It gives no quorum. Of two such values, the
%% one with the later time is the newer one.
-spec presume(set(), WallMs :: integer()) -> value().
presume(Set, Time) ->
    #{lineage => {0, <<>>}, stage => founding, number => {first_term(), Time}, old => Set, new => Set}.

%% @doc Begins a lineage without consent. It is younger than that of the given value.
-spec force(set(), term_number(), WallMs :: integer(), value()) -> value().
force(Set, {_Round, _Proposer, Nonce} = Term, Time, #{lineage := {FoundedAt, _}} = Value) ->
    Forced = Value#{lineage := {max(Time, FoundedAt + 1), Nonce}, new := Set},
    settle(Term, Forced).

%% @doc Returns the next value, which keeps the old set and has this new one.
-spec propose(set(), term_number(), WallMs :: integer(), value()) -> value().
propose(Set, {_Round, _Proposer, Nonce} = Term, Time, Value) ->
    Next = advance(Term, Value#{new := Set}),
    case is_presumed(Value) of
        true -> Next#{lineage := {Time, Nonce}, old := name_disks(map_get(old, Value), Set)};
        false -> Next
    end.

%% Replaces the placeholders whose disks are known now. Otherwise a founding that a stop has interrupted
%% could not be finished under new node names.
name_disks(Presumed, Known) ->
    NameDisk = fun
        ({Name, Name} = Placeholder) -> find_by_name(Name, Known, Placeholder);
        (Voter) -> Voter
    end,
    lists:map(NameDisk, Presumed).

find_by_name(Name, Set, Default) ->
    case lists:keyfind(Name, 2, Set) of
        false -> Default;
        Voter -> Voter
    end.

%% @doc Returns the next value, in which the new set has replaced the old one.
-spec settle(term_number(), value()) -> value().
settle(Term, #{stage := Stage, old := Old, new := New} = Value) ->
    Settled = advance(Term, Value#{old := New}),
    case Stage =:= shared orelse length(Old) > 1 orelse length(New) > 1 of
        true -> Settled#{stage := shared};
        false -> Settled#{stage := alone}
    end.

advance(Term, #{number := {_Term, Version}} = Value) ->
    Value#{number := {Term, Version + 1}}.

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Returns what identifies a value.
-spec id(value()) -> id().
id(#{lineage := Lineage, stage := Stage, number := Number}) ->
    {Lineage, Stage, Number}.

%% @doc Returns what the first value is to the second. All foundings are ordered by their numbers,
%% like the proposals of one round of Paxos, and precede each finished value.
-spec compare(id(), id()) -> older | same | newer | rival.
compare({_, founding, First}, {_, founding, Second}) -> compare_numbers(First, Second);
compare({Lineage, _, First}, {Lineage, _, Second}) -> compare_numbers(First, Second);
compare({_, founding, _}, _Finished) -> older;
compare(_Finished, {_, founding, _}) -> newer;
compare(_First, _Second) -> rival.

compare_numbers(Same, Same) -> same;
compare_numbers(First, Second) when First < Second -> older;
compare_numbers(_First, _Second) -> newer.

%% @doc Returns the key by which rivals are ordered; the greater one wins. So a lineage without a
%% second voter loses, a node that starts follows the working ones, and a force outlasts what it replaced.
-spec rank(value(), working | starting) -> {boolean(), boolean(), lineage()}.
rank(#{lineage := Lineage, stage := Stage}, Holder) ->
    {Stage =:= shared, Holder =:= working, Lineage}.

%% @doc Whether a value is from {@link presume/2}.
-spec is_presumed(value()) -> boolean().
is_presumed(#{stage := Stage, number := {Term, _Version}}) ->
    Stage =:= founding andalso Term =:= first_term().

%% @doc Whether there is a value that a proposer or a force has made.
-spec is_agreed(value() | none) -> boolean().
is_agreed(none) -> false;
is_agreed(Value) -> not is_presumed(Value).

%% @doc Whether a value is the last one of its change.
-spec is_settled(value()) -> boolean().
is_settled(#{stage := Stage, old := Old, new := New}) ->
    Stage =/= founding andalso Old =:= New.

%% @doc Returns the voters of both sets, the oldest first.
-spec voters(value()) -> set().
voters(#{old := Old, new := New}) ->
    lists:uniq(fun({Disk, _Name}) -> Disk end, Old ++ New).

%% @doc Whether a disk with this name is in one of the sets.
-spec has_voter(voter(), value()) -> boolean().
has_voter(Voter, #{old := Old, new := New}) ->
    select([Voter], Old) =/= [] orelse select([Voter], New) =/= [].

%%%===================================================================
%%% Counting
%%%===================================================================

%% @doc Whether these are a quorum: more than half of both sets.
-spec has_majority([voter()], value()) -> boolean().
has_majority(Voters, Value) ->
    margin(Voters, Value) > 0.

%% @doc Returns by how many these outnumber the other voters, in the set in which that is less.
-spec margin([voter()], value()) -> integer().
margin(Voters, #{old := Old, new := New}) ->
    min(margin_in(Voters, Old), margin_in(Voters, New)).

margin_in(Voters, Set) ->
    2 * length(select(Voters, Set)) - length(Set).

%% @doc Whether these may change a value: in both sets they are more than half, or exactly half with
%% the oldest voter. The nodes may presume different sets for a founding, so half of those is too few.
-spec has_consent([voter()], value()) -> boolean().
has_consent(Voters, #{stage := founding, old := Old, new := New}) ->
    margin_in(Voters, Old) > 0 andalso has_consent_in(Voters, New);
has_consent(Voters, #{old := Old, new := New}) ->
    has_consent_in(Voters, Old) andalso has_consent_in(Voters, New).

has_consent_in(Voters, Set) ->
    case margin_in(Voters, Set) of
        0 -> select(Voters, lists:sublist(Set, 1)) =/= [];
        Margin -> Margin > 0
    end.

%% @doc Returns the part of a set that is among these voters.
-spec select([voter()], set()) -> set().
select(Voters, Set) ->
    {Disks, Names} = lists:unzip(Voters),
    Keys = maps:from_keys(Disks ++ Names, []),
    [Voter || {Key, _Name} = Voter <- Set, is_map_key(Key, Keys)].

%% @doc Returns the voters of both sets that are not among these.
-spec missing([voter()], value()) -> set().
missing(Reached, Value) ->
    Voters = voters(Value),
    Voters -- select(Reached, Voters).

%%%===================================================================
%%% Values of other nodes
%%%===================================================================

%% @doc Returns the form of a value for an entry or a file.
-spec encode(value()) -> term().
encode(#{old := Same, new := Same} = Value) -> {id(Value), Same};
encode(#{old := Old, new := New} = Value) -> {id(Value), Old, New}.

%% @doc The inverse of {@link encode/1}, for any term.
-spec decode(term()) -> {ok, value()} | error.
decode({Id, Set}) ->
    decode({Id, Set, Set});
decode({{Lineage, Stage, Number} = Id, Old, New}) ->
    case is_id(Id) andalso is_set(Old) andalso is_set(New) of
        true -> {ok, #{lineage => Lineage, stage => Stage, number => Number, old => Old, new => New}};
        false -> error
    end;
decode(_Invalid) ->
    error.

%% @doc Whether a term of another node is an {@type id()}.
-spec is_id(term()) -> boolean().
is_id({{FoundedAt, Nonce}, Stage, {Term, Version}}) when
    is_integer(FoundedAt), is_binary(Nonce), is_integer(Version)
->
    lists:member(Stage, [founding, alone, shared]) andalso is_term(Term);
is_id(_Invalid) ->
    false.

%% @doc Whether a term of another node is a {@type term_number()}.
-spec is_term(term()) -> boolean().
is_term({Round, Proposer, Nonce}) ->
    is_integer(Round) andalso Round >= 0 andalso is_binary(Proposer) andalso is_binary(Nonce);
is_term(_Invalid) ->
    false.

is_set(Set) when length(Set) > 0 -> lists:all(fun is_voter/1, Set);
is_set(_Invalid) -> false.

%% @doc Whether a term of another node is a {@type voter()}.
-spec is_voter(term()) -> boolean().
is_voter({Disk, Name}) -> is_text(Disk) andalso is_text(Name);
is_voter(_Invalid) -> false.

is_text(Text) when is_binary(Text), byte_size(Text) =< ?MAX_NAME_BYTES ->
    case unicode:characters_to_list(Text) of
        Characters when length(Characters) =< 255 -> true;
        _Invalid -> false
    end;
is_text(_Invalid) ->
    false.
