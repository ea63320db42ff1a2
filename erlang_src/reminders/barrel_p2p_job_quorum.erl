%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Exchanges the writes to the map of reminders with a quorum of the voters. Runs in the caller.
%%%
%%% A node records a start, calls {@link confirm/1}, and then looks for the starts of other nodes.
%%% Two majorities share a voter, which gets the writes of a node before it reports its own. So of
%%% two nodes that want to begin a job, at least one sees the start or the result of the other.
%%%
%%% The voter gives its vote last. So if the voters change, it passes these writes on or refuses.
%%%
%%% A node ignores the start of an unreachable one. So a voter confirms only a node that it lists as
%%% reachable both before and after it reports its writes. Before, so that the report has the starts
%%% that have ignored this node. After, so that it tells the other nodes that this one is alive.
%%%
%%% The requests are hedged: the voters that gave the last confirmation are asked first, and the others only if those
%%% fail or are slow.
-module(barrel_p2p_job_quorum).

%% API
-export([is_option/1, is_needed/1, require_voters/1, is_reachable/1, confirm/1]).
-export([confirm_for_queue/1, list_local/0]).
%% Internal, called by other nodes
-export([vote/2]).

-type quorum() :: barrel_p2p_leader:quorum().

-record(tally, {
    quorum :: barrel_p2p_quorum:quorum(),
    votes :: [barrel_p2p_quorum:vote()],
    %% the other nodes that have voted, and the number of unfinished exchanges
    voters = [] :: [node()],
    open = 0 :: non_neg_integer(),
    reachable = [] :: barrel_p2p_job_deaths:reachable(),
    %% a node that has refused may be about to become a voter
    after_failure = done :: done | again
}).

-define(CONFIRM_MS, 5000).
%% Longer than an exchange within a data centre. A voter that hangs delays one confirmation by this time.
-define(HEDGE_MS, 20).

%% @doc Whether a term is a value of a worker's option `quorum'.
-spec is_option(term()) -> boolean().
is_option(Size) when is_integer(Size) -> Size >= 1 andalso Size < 1 bsl 32;
is_option(Quorum) -> Quorum =:= none orelse Quorum =:= majority.

%% @doc Whether a worker must ask before it begins. Unit tests share the options of a cluster, and run
%% on a node without a name.
-spec is_needed(quorum()) -> boolean().
is_needed(Option) ->
    Option =/= none andalso barrel_p2p_endpoint:name(undefined) =/= undefined.

%% @doc Has the cluster agree on its voters, if a new worker needs them. Asynchronous.
-spec require_voters(quorum()) -> ok.
require_voters(majority) -> barrel_p2p_voters:require();
require_voters(_Quorum) -> ok.

%% @doc Whether enough voters are reachable members. A netsplit shows here only after some seconds.
-spec is_reachable(quorum()) -> boolean().
is_reachable(Option) ->
    case read_needed(Option) of
        none -> true;
        {majority, _Value, _Least} -> has_spare_voters();
        unfounded -> has_spare_voters();
        {members, _Size} = Quorum -> barrel_p2p_quorum:is_reached(barrel_p2p_voter_roster:grantors(), Quorum)
    end.

has_spare_voters() ->
    #{spare := Spare} = barrel_p2p_voters:describe(),
    Spare >= 0.

%% @doc Waits up to 5 s until a quorum has the writes of this node, and this node has theirs. Returns
%% these voters and the members that they reach.
-spec confirm(quorum()) -> {ok, barrel_p2p_job_deaths:reachable()} | {error, no_quorum}.
confirm(Option) ->
    Deadline = barrel_p2p_time:deadline(?CONFIRM_MS),
    barrel_p2p_backoff:poll(fun() -> try_confirm(read_needed(Option), Deadline) end, Deadline).

%% A request is repeated while the voters are founded or change.
try_confirm(none, _Deadline) ->
    {done, {ok, []}};
try_confirm(unfounded, _Deadline) ->
    {again, {error, no_quorum}};
try_confirm(Quorum, Deadline) ->
    Own = list_own_votes(barrel_p2p_quorum:ticket(Quorum)),
    case barrel_p2p_quorum:is_reached(Own, Quorum) of
        true -> {done, {ok, []}};
        false -> ask_voters(#tally{quorum = Quorum, votes = Own}, Deadline)
    end.

list_own_votes(Ticket) ->
    case lists:member(node(), barrel_p2p_voter_roster:grantors()) andalso barrel_p2p_quorum:vote(Ticket) of
        {ok, Vote, _Memory} -> [Vote];
        _ -> []
    end.

ask_voters(#tally{quorum = Quorum} = Tally, Deadline) ->
    Ticket = barrel_p2p_quorum:ticket(Quorum),
    Mark = barrel_p2p_map_mark:select(barrel_p2p_reminder_store:map(), barrel_p2p_map_mark:new()),
    Alias = alias(),
    Ask = fun(Node) -> spawn(fun() -> Alias ! {Alias, Node, exchange(Node, Mark, Ticket, Deadline)} end) end,
    {Usual, Reserve} = list_voters(),
    Hedge = min(Deadline, barrel_p2p_time:deadline(?HEDGE_MS)),
    First = lists:map(Ask, Usual),
    {Second, Outcome} =
        case collect(Alias, Hedge, Tally#tally{open = length(Usual)}) of
            {short, #tally{open = Open} = Partial} ->
                Pids = lists:map(Ask, Reserve),
                {Pids, collect(Alias, Deadline, Partial#tally{open = Open + length(Reserve)})};
            Decided ->
                {[], Decided}
        end,
    true = unalias(Alias),
    lists:foreach(fun(Pid) -> exit(Pid, shutdown) end, First ++ Second),
    ok = flush(Alias),
    conclude(Outcome).

list_voters() ->
    Others = barrel_p2p_voter_roster:grantors() -- [node()],
    case barrel_p2p_rows:get(?MODULE, last_voters) of
        undefined -> {[], Others};
        Last -> lists:partition(fun(Node) -> lists:member(Node, Last) end, Others)
    end.

%% @doc Like {@link confirm/1}, with the quorum of the local worker of a queue if there is one.
-spec confirm_for_queue(barrel_p2p_reminder:queue()) -> ok | {error, {unconfirmed, no_quorum}}.
confirm_for_queue(Queue) ->
    #{quorums := Quorums} = barrel_p2p_reminder_server:counts(),
    case confirm(maps:get(Queue, Quorums, none)) of
        {ok, _Reachable} -> ok;
        {error, Reason} -> {error, {unconfirmed, Reason}}
    end.

%% @doc Returns the quorums of the local workers.
-spec list_local() -> [quorum()].
list_local() ->
    #{quorums := Quorums} = barrel_p2p_reminder_server:counts(),
    maps:values(Quorums).

read_needed(Option) ->
    case is_needed(Option) of
        true -> barrel_p2p_quorum:new(Option);
        false -> none
    end.

collect(_Alias, _Deadline, #tally{open = 0} = Tally) ->
    {short, Tally};
collect(Alias, Deadline, #tally{quorum = Quorum, open = Open} = Tally) ->
    receive
        {Alias, Node, {ok, Vote, Reachable}} ->
            Counted = add_vote(Node, Vote, Reachable, Tally#tally{open = Open - 1}),
            case barrel_p2p_quorum:is_reached(Counted#tally.votes, Quorum) of
                true -> {reached, Counted};
                false -> collect(Alias, Deadline, Counted)
            end;
        {Alias, _Node, outdated} ->
            outdated;
        {Alias, _Node, refused} ->
            collect(Alias, Deadline, Tally#tally{open = Open - 1, after_failure = again});
        {Alias, _Node, error} ->
            collect(Alias, Deadline, Tally#tally{open = Open - 1})
    after barrel_p2p_time:time_left(Deadline) -> {short, Tally}
    end.

add_vote(Node, Vote, Reachable, #tally{votes = Votes, voters = Voters, reachable = Known} = Tally) ->
    Tally#tally{votes = lists:usort([Vote | Votes]), voters = [Node | Voters], reachable = Reachable ++ Known}.

conclude({reached, #tally{voters = Voters, reachable = Reachable}}) ->
    ok = barrel_p2p_rows:put(?MODULE, last_voters, Voters),
    {done, {ok, lists:usort(Reachable)}};
conclude(outdated) ->
    {again, {error, no_quorum}};
conclude({short, #tally{open = Open}}) when Open > 0 ->
    {done, {error, no_quorum}};
%% A new voter can be reachable before this node has its roster entry or its replica of the map.
conclude({short, #tally{quorum = {majority, _Value, _Least}, after_failure = done}}) ->
    case has_spare_voters() of
        true -> {again, {error, no_quorum}};
        false -> {done, {error, no_quorum}}
    end;
conclude({short, #tally{after_failure = Next}}) ->
    {Next, {error, no_quorum}}.

flush(Alias) ->
    receive
        {Alias, _Node, _Result} -> flush(Alias)
    after 0 -> ok
    end.

%% A call comes last, so that a node which is cut off during the exchange gets no confirmation.
exchange(Node, Mark, Ticket, Deadline) ->
    try
        IsExchanged =
            send_writes(Node, Mark, Deadline) andalso is_listed(Node, Deadline) andalso
                fetch_writes(Node, Mark, Deadline),
        case IsExchanged of
            true -> ask_for_vote(Node, Ticket, Deadline);
            false -> error
        end
    catch
        %% the voter does not answer, or its application stops
        error:{erpc, _} -> error;
        error:{exception, _, _} -> error;
        exit:{Kind, _} when Kind =:= exception; Kind =:= signal -> error
    end.

%% Both directions accept `clock_ahead', or one write with a wrong time would stop all jobs until then.
send_writes(Node, Mark, Deadline) ->
    Left = barrel_p2p_time:time_left(Deadline),
    Result = barrel_p2p_remote:call(Node, barrel_p2p_map_mark, await, [node(), Mark, Left], Left),
    Result =:= ok orelse Result =:= {error, clock_ahead}.

%% Not sent with the first request, which a node that hears nothing may send seconds before the others.
is_listed(Voter, Deadline) ->
    Left = barrel_p2p_time:time_left(Deadline),
    case barrel_p2p_remote:call(Voter, barrel_p2p_directory, lookup, [node()], Left) of
        {ok, #{status := up}} -> true;
        _NotReachable -> false
    end.

fetch_writes(Node, OwnMark, Deadline) ->
    case fetch_uninterrupted(Node, Deadline) of
        {ok, fetched} -> true;
        %% the voter must have the map open, but a map without any write has no mark
        {ok, empty} -> OwnMark =:= [];
        {error, Reason} -> Reason =:= clock_ahead
    end.

%% Defers an exit signal, because OTP 25.2 leaks the alias of a process that ends in a local call.
fetch_uninterrupted(Node, Deadline) ->
    _ = process_flag(trap_exit, true),
    [Result] = barrel_p2p_map_mark:fetch({map, barrel_p2p_reminder_store:map()}, [Node], infinity, Deadline),
    _ = process_flag(trap_exit, false),
    receive
        {'EXIT', _Caller, Reason} -> exit(Reason)
    after 0 -> Result
    end.

ask_for_vote(Voter, Ticket, Deadline) ->
    Left = barrel_p2p_time:time_left(Deadline),
    case barrel_p2p_remote:call(Voter, ?MODULE, vote, [node(), Ticket], Left) of
        {ok, Vote, Rows} ->
            Others = [Row || {_, #{status := up}} = Row <- Rows],
            case lists:keymember(node(), 1, Others) of
                true -> {ok, Vote, list_reachable(Voter, Others)};
                false -> error
            end;
        Refusal ->
            Refusal
    end.

%% @private Returns the vote of this node, and its directory.
-spec vote(Requester :: node(), barrel_p2p_quorum:ticket()) ->
    {ok, barrel_p2p_quorum:vote(), [{node(), barrel_p2p_directory:member()}]} | outdated | refused.
vote(Requester, Ticket) ->
    case barrel_p2p_quorum:vote(Ticket) of
        {ok, Vote, _Memory} ->
            {ok, Vote, barrel_p2p_directory:rows()};
        outdated ->
            ok = barrel_p2p_voter_server:inform(Requester),
            outdated;
        refused ->
            refused
    end.

%% The voter has no row for itself, and this node may have given it up during the exchange.
list_reachable(Voter, Others) ->
    Reachable =
        case barrel_p2p_directory:lookup(Voter) of
            {ok, Own} -> [{Voter, Own} | Others];
            {error, not_found} -> Others
        end,
    [{Node, barrel_p2p_directory:endpoint_incarnation(Member)} || {Node, Member} <- Reachable].
