%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The wait of a renewed node for the members whose tokens have ended too. A part of
%%% {@link barrel_p2p_join_wait}.
%%%
%%% When all tokens have ended, each node keeps the states of its children and its last writes. The first
%%% nodes that are renewed would start those children empty, so they wait while the others answer
%%% and no member works.
-module(barrel_p2p_renewal_wait).

%% API
-export([none/0, start/0, start_if_needed/1, awaited/1, handle_return/2, handle_answer/2, handle_tick/3]).

-export_type([wait/0]).

-record(wait, {
    nodes = [] :: [node()],
    timer :: reference() | undefined,
    %% the time since a member has returned, and since one has answered
    waited_ms = 0 :: non_neg_integer(),
    silent_ms = 0 :: non_neg_integer(),
    %% the handshakes that had failed for an ended token at the last tick; `undefined' before the wait
    refusals :: non_neg_integer() | undefined,
    %% the members that worked at the last tick
    working = [] :: [node()]
}).

-opaque wait() :: #wait{}.

-define(TICK_MS, 2000).
%% Longer than a dial that gets no answer.
-define(SILENT_MS, 30000).
%% A machine that is not meant to return must not stop the cluster for good.
-define(LONGEST_MS, 600000).

%% @doc Returns a wait that has not begun.
-spec none() -> wait().
none() ->
    #wait{}.

%% @doc Begins to wait for all missing members, because their records may be outdated. The caller gets
%% `{timeout, Timer, renewal_wait}' for each tick.
-spec start() -> wait().
start() ->
    Rows = barrel_p2p_directory:rows(),
    Expired = [Node || {Node, #{token := #{} = Grant}} <- Rows, barrel_p2p_token:state(Grant) =:= expired],
    Unreachable = [Node || {Node, #{status := unreachable}} <- Rows],
    schedule_tick(#wait{nodes = lists:usort(Expired ++ Unreachable ++ barrel_p2p_remembered:absent())}).

%% @doc For a node that has just started: begins to wait, once, if it has met an ended token.
-spec start_if_needed(wait()) -> wait().
start_if_needed(#wait{refusals = Refusals} = Wait) ->
    case Refusals =:= undefined andalso count_refusals() > 0 of
        true -> start();
        false -> Wait
    end.

%% @doc Returns the members that have yet to return.
-spec awaited(wait()) -> [node()].
awaited(#wait{nodes = Nodes}) ->
    Nodes.

%% @doc Reports that a member is up.
-spec handle_return(node(), wait()) -> wait().
handle_return(Node, #wait{nodes = Nodes} = Wait) ->
    case lists:member(Node, Nodes) of
        true -> Wait#wait{nodes = lists:delete(Node, Nodes), waited_ms = 0, silent_ms = 0};
        false -> Wait
    end.

%% @doc Reports that a dial has reached a node, and has ended in a refusal.
-spec handle_answer(node(), wait()) -> wait().
handle_answer(Node, #wait{nodes = Nodes} = Wait) ->
    case lists:member(Node, Nodes) of
        true -> Wait#wait{silent_ms = 0};
        false -> Wait
    end.

%% @doc Lets time pass. A member that has just returned may still show that it works, so that counts
%% only at two ticks in a row.
-spec handle_tick(Timer :: reference(), Working :: [node()], wait()) -> wait().
handle_tick(Timer, Working, #wait{timer = Timer, waited_ms = Waited, refusals = Refusals} = Wait) ->
    Silent =
        case count_refusals() of
            Refusals -> Wait#wait.silent_ms;
            _More -> 0
        end,
    HasResumed = Working -- Wait#wait.working =/= Working,
    case HasResumed orelse Silent >= ?SILENT_MS orelse Waited >= ?LONGEST_MS of
        true ->
            Wait#wait{nodes = []};
        false ->
            Known = [Node || {Node, _} <- barrel_p2p_directory:rows()] ++ barrel_p2p_remembered:absent(),
            Forgotten = Wait#wait.nodes -- Known,
            schedule_tick(#wait{
                nodes = Wait#wait.nodes -- Forgotten,
                waited_ms = Waited + ?TICK_MS,
                silent_ms = Silent + ?TICK_MS,
                working = Working
            })
    end;
handle_tick(_Outdated, _Working, Wait) ->
    Wait.

schedule_tick(#wait{nodes = []} = Wait) ->
    Wait;
schedule_tick(Wait) ->
    Wait#wait{timer = erlang:start_timer(?TICK_MS, self(), renewal_wait), refusals = count_refusals()}.

%% These include the dials of members that cannot be dialled.
count_refusals() ->
    case barrel_p2p_token:is_configured() andalso barrel_p2p_endpoint:info() of
        #{handshakes := Counts} ->
            lists:sum([proplists:get_value(Code, Counts, 0) || Code <- [token_expired, token_revoked]]);
        _ ->
            0
    end.
