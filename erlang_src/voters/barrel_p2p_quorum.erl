%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Counts the votes for a lease or a job, and decides whether this node may give one. The functions
%%% run in the caller, and read only tables.
%%%
%%% A requester takes a {@link new/1}, and sends its <em>ticket</em> with each request. For `majority'
%%% that is the id of the value by which it counts. A node votes only if that value is not older than its
%%% own, so a change ends all quorums of the former set.
-module(barrel_p2p_quorum).

%% The requester
-export([new/1, ticket/1, size/1, is_alone/1, is_vote/1, is_reached/2, find_latest/2]).
%% The voter
-export([vote/1, check_ticket/2, to_own/3, memory/0, inherited_fence/0]).
%% The reachable voters
-export([read_voters/0, margin/0, side/0, to_standing/1, read_retirement/0]).
%% Internal
-export([create_table/0, set/1, clear/0]).

-compile({no_auto_import, [size/1]}).

-export_type([quorum/0, ticket/0, vote/0, memory/0, voters/0, state/0]).

-type value() :: barrel_p2p_voter_value:value().
%% `unfounded': the first value is not agreed yet.
-type quorum() :: {majority, value(), Least :: pos_integer()} | {members, pos_integer()} | unfounded.
-type ticket() :: barrel_p2p_voter_value:id() | members | unfounded.
%% A requester counts each vote once. Its own node is `local', whose name may change.
-type vote() :: {barrel_p2p_voter_value:id(), barrel_p2p_voter_value:voter()} | node() | local.
%% An `informed' voter knows all that it has granted to other nodes: before its start it was no voter, or
%% the only member.
-type memory() :: informed | restarted.
%% `reachable' has all reachable members, with their current names.
-type voters() :: #{value := value(), reachable := [barrel_p2p_voter_value:voter()]}.
-type own() :: #{
    id := barrel_p2p_voter_value:id(),
    %% `none' unless the disk has a value in which this node is a voter
    voter := barrel_p2p_voter_value:voter() | none,
    memory := memory()
}.
-type retirement() :: {drain | stop, barrel_p2p_voter_policy:retirement()}.
-type state() :: #{
    voters := voters() | none,
    own := own() | none,
    fence := non_neg_integer(),
    retirement := retirement() | none
}.

%% The keys of state(), and `margin'
-define(TABLE, ?MODULE).

%%%===================================================================
%%% The requester
%%%===================================================================

%% @doc Returns what the option `quorum' needs now. The listeners of this module get the cast `refresh'
%% when the result for `majority' changes.
-spec new(majority | pos_integer()) -> quorum().
new(majority) -> new_majority(read_voters());
new(Size) -> {members, Size}.

new_majority(none) ->
    unfounded;
new_majority(#{value := Value}) ->
    case barrel_p2p_voter_value:is_presumed(Value) of
        true -> unfounded;
        false -> {majority, Value, least()}
    end.

least() ->
    case barrel_p2p_mode:min_members() of
        majority -> 1;
        Least -> Least
    end.

%% @doc Returns the ticket for the requests of a quorum.
-spec ticket(quorum()) -> ticket().
ticket({majority, Value, _Least}) -> barrel_p2p_voter_value:id(Value);
ticket({members, _Size}) -> members;
ticket(unfounded) -> unfounded.

%% @doc Returns how many votes the option `quorum' needs at least.
-spec size(majority | pos_integer()) -> pos_integer().
size(majority) ->
    case read_voters() of
        #{value := #{new := Set}} -> max(length(Set) div 2 + 1, least());
        none -> max(length(barrel_p2p_voter_names:list()) div 2 + 1, least())
    end;
size(Size) ->
    Size.

%% @doc Whether a quorum is the one voter of a cluster that has never had another. Its leases say
%% nothing about the nodes that it meets later.
-spec is_alone(quorum()) -> boolean().
is_alone({majority, #{stage := Stage, old := [_], new := [_]}, _Least}) -> Stage =/= shared;
is_alone(_Quorum) -> false.

%% @doc Whether a term of another node has the form of a vote.
-spec is_vote(term()) -> boolean().
is_vote({_Ticket, {Disk, Name}}) -> is_binary(Disk) andalso is_binary(Name);
is_vote(Node) -> is_atom(Node).

%% @doc Whether these different votes are enough. Those for another ticket do not count.
-spec is_reached([vote()], quorum()) -> boolean().
is_reached(Votes, {majority, Value, Least}) ->
    Id = barrel_p2p_voter_value:id(Value),
    Voters = [Voter || {Ticket, {_Disk, _Name} = Voter} <- Votes, Ticket =:= Id],
    length(Voters) >= Least andalso barrel_p2p_voter_value:has_majority(Voters, Value);
is_reached(Votes, {members, Size}) ->
    length(lists:filter(fun erlang:is_atom/1, Votes)) >= Size;
is_reached(_Votes, unfounded) ->
    false.

%% @doc Takes the last round in which each vote was given, and returns the last one that a quorum has reached.
-spec find_latest(#{vote() => Round}, quorum()) -> {ok, Round} | error when Round :: integer().
find_latest(Rounds, Quorum) ->
    IsReached = fun(Round) ->
        is_reached([Vote || {Vote, Last} <- maps:to_list(Rounds), Last >= Round], Quorum)
    end,
    case lists:search(IsReached, lists:reverse(lists:usort(maps:values(Rounds)))) of
        {value, Round} -> {ok, Round};
        false -> error
    end.

%%%===================================================================
%%% The voter
%%%===================================================================

%% @doc Returns the vote of this node for any term that stands for a ticket. After `outdated', the
%% requester needs the value of this node.
-spec vote(ticket() | term()) -> {ok, vote(), memory()} | outdated | refused.
vote(Ticket) ->
    check_ticket(Ticket, read(own, none)).

%% @doc Like {@link vote/1}, for a node in this state. Pure.
-spec check_ticket(ticket() | term(), own() | none) -> {ok, vote(), memory()} | outdated | refused.
check_ticket(members, _Own) ->
    {ok, node(), restarted};
check_ticket(Ticket, #{id := Id, voter := Voter, memory := Memory}) ->
    case barrel_p2p_voter_value:is_id(Ticket) andalso barrel_p2p_voter_value:compare(Ticket, Id) of
        older -> outdated;
        Order when Order =:= same orelse Order =:= newer, Voter =/= none -> {ok, {Ticket, Voter}, Memory};
        _ -> refused
    end;
check_ticket(_Ticket, none) ->
    refused.

%% @doc Returns the state of a node with this value. Pure. For `alone', see
%% {@link barrel_p2p_voter_solitude}.
-spec to_own(value() | none, barrel_p2p_voter_value:voter() | none, memory() | alone) -> own() | none.
to_own(none, _Voter, _Memory) ->
    none;
to_own(Value, Voter, Memory) ->
    Own = #{id => barrel_p2p_voter_value:id(Value), voter => Voter},
    case {barrel_p2p_voter_value:is_presumed(Value), Value} of
        {true, _} -> none;
        {false, _} when Memory =:= alone -> Own#{memory => informed};
        %% an earlier run may have granted leases by names, or in a lineage of its own
        {false, #{stage := founding}} -> Own#{memory => restarted};
        {false, _} -> Own#{memory => Memory}
    end.

%% @doc Returns whether this node knows all leases that it has granted for `majority'.
-spec memory() -> memory().
memory() ->
    case read(own, none) of
        #{memory := Memory} -> Memory;
        none -> restarted
    end.

%% @doc Returns the highest fence that this node has taken over from former voters.
-spec inherited_fence() -> non_neg_integer().
inherited_fence() ->
    read(fence, 0).

%%%===================================================================
%%% The reachable voters
%%%===================================================================

%% @doc Returns the voters, unless this node has no value.
-spec read_voters() -> voters() | none.
read_voters() ->
    read(voters, none).

%% @doc Returns by how many the reachable voters outnumber the others.
-spec margin() -> integer() | none.
margin() ->
    read(margin, none).

%% @doc Returns whether this node reaches the majority of a cluster. One that was always alone has none.
-spec side() -> majority | other.
side() ->
    case {read(own, none), margin()} of
        {#{id := {_Lineage, shared, _Number}}, Margin} when is_integer(Margin), Margin > 0 -> majority;
        _ -> other
    end.

%% @doc Names a margin.
-spec to_standing(integer()) -> barrel_p2p_voters:standing().
to_standing(Margin) when Margin > 0 -> majority;
to_standing(0) -> half;
to_standing(_Margin) -> minority.

%% @doc Returns the departure that this node has announced, and how far it is with giving up its vote.
-spec read_retirement() -> retirement() | none.
read_retirement() ->
    read(retirement, none).

read(Key, Default) ->
    barrel_p2p_ets:get(?TABLE, Key, Default).

%%%===================================================================
%%% Internal
%%%===================================================================

%% @private The supervisor of the application owns the table.
-spec create_table() -> ok.
create_table() ->
    ?TABLE = ets:new(?TABLE, [named_table, public, {read_concurrency, true}]),
    ok.

%% @private Replaces the state of this node.
-spec set(state()) -> ok.
set(#{voters := Voters} = State) ->
    Before = ticket(new(majority)),
    true = ets:insert(?TABLE, [{margin, to_margin(Voters)} | maps:to_list(State)]),
    case ticket(new(majority)) of
        Before -> ok;
        _ -> barrel_p2p_listeners:cast(?MODULE, refresh)
    end.

to_margin(none) -> none;
to_margin(#{value := Value, reachable := Reachable}) -> barrel_p2p_voter_value:margin(Reachable, Value).

%% @private Removes the value of this node.
-spec clear() -> ok.
clear() ->
    set(#{voters => none, own => none, fence => inherited_fence(), retirement => none}).
