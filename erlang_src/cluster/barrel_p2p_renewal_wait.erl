%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The wait of a renewed node for the members whose tokens have ended too. A part of
%%% {@link barrel_p2p_join_wait}.
%%%
%%% When all tokens have ended, each node keeps the states of its children and its last writes. The first
%%% nodes that are renewed would start those children empty, so they wait while the others answer
%%% and no member works. A node that cannot be dialled answers only the member that it dials, so the
%%% waiting nodes broadcast that they have had answers.
-module(barrel_p2p_renewal_wait).

%% API
-export([none/0, start/0, start_if_needed/1, awaited/1, next_dials/1]).
-export([handle_return/2, handle_answer/2, handle_report/1, handle_tick/3]).

-export_type([wait/0, awaited/0]).

%% `strangers': nodes whose handshakes fail for an ended token, while this node knows no member.
-type awaited() :: [node()] | strangers.

-record(wait, {
    awaited = [] :: awaited(),
    timer :: reference() | undefined,
    %% the time since a member has returned, since one has answered, and since the last broadcast
    waited_ms = 0 :: non_neg_integer(),
    silent_ms = 0 :: non_neg_integer(),
    unreported_ms = 0 :: non_neg_integer(),
    %% the handshakes that had failed for an ended token at the last tick; `undefined' before the wait
    refusals :: non_neg_integer() | undefined,
    %% the members that worked at the last tick
    working = [] :: [node()]
}).

-opaque wait() :: #wait{}.

-define(TICK_MS, 2000).
%% Longer than a dial that gets no answer.
-define(SILENT_MS, 30000).
%% The least time between two broadcasts.
-define(REPORT_MS, 6000).
%% A machine that is not meant to return must not stop the cluster for good.
-define(LONGEST_MS, 600000).
%% The nodes that are dialled at a tick.
-define(MAX_DIALS, 8).

%% @doc Returns a wait that has not begun.
-spec none() -> wait().
none() ->
    #wait{}.

%% @doc Begins to wait for all missing members, because their records may be outdated. The caller gets
%% `{timeout, Timer, renewal_wait}' for each tick.
-spec start() -> wait().
start() ->
    schedule_tick(#wait{awaited = missing_members()}).

missing_members() ->
    Unreachable = [Node || {Node, #{status := unreachable}} <- barrel_p2p_directory:rows()],
    lists:usort(expired_members() ++ Unreachable ++ barrel_p2p_remembered:absent()).

%% @doc For a node that has just started: begins to wait, once, if it has met an ended token.
-spec start_if_needed(wait()) -> wait().
start_if_needed(#wait{refusals = undefined} = Wait) ->
    case barrel_p2p_token:is_configured() andalso has_met_unrenewed() of
        true -> maybe_await_strangers(start(), barrel_p2p_token:status());
        false -> Wait
    end;
start_if_needed(Wait) ->
    Wait.

has_met_unrenewed() ->
    count_refusals([token_expired]) > 0 orelse
        expired_members() =/= [] orelse
        (count_refusals([token_revoked]) > 0 andalso is_newer_than_revocations()).

%% A token that was valid before a revocation shows that the cluster has gone on without that node.
is_newer_than_revocations() ->
    case {barrel_p2p_token:show(configured), barrel_p2p_token:status()} of
        {{ok, #{revocations := InToken}}, #{revoked := Known}} -> Known -- InToken =:= [];
        _ -> false
    end.

%% If tokens are in variables, the other nodes need a restart too. That loses their states anyway, and
%% a wait would only stall the rolling deploy.
maybe_await_strangers(#wait{awaited = []} = Wait, #{source := {file, _}}) ->
    schedule_tick(Wait#wait{awaited = strangers});
maybe_await_strangers(Wait, _Status) ->
    Wait.

expired_members() ->
    Rows = barrel_p2p_directory:rows(),
    [Node || {Node, #{token := #{} = Grant}} <- Rows, barrel_p2p_token:state(Grant) =:= expired].

%% @doc Returns the nodes that have yet to return.
-spec awaited(wait()) -> awaited().
awaited(#wait{awaited = Awaited}) ->
    Awaited.

%% @doc Returns the nodes to dial after a tick. They take turns.
-spec next_dials(wait()) -> [node()].
next_dials(#wait{awaited = strangers} = Wait) ->
    next_dials(Wait#wait{awaited = barrel_p2p_contacts:names() -- barrel_p2p_directory:members()});
next_dials(#wait{awaited = Nodes}) when length(Nodes) =< ?MAX_DIALS ->
    Nodes;
next_dials(#wait{awaited = Nodes, waited_ms = Waited}) ->
    Dialled = ?MAX_DIALS * (Waited div ?TICK_MS),
    lists:sublist(Nodes ++ Nodes, 1 + Dialled rem length(Nodes), ?MAX_DIALS).

%% @doc Reports that a member is up.
-spec handle_return(node(), wait()) -> wait().
handle_return(_Node, #wait{awaited = strangers} = Wait) ->
    Wait#wait{waited_ms = 0};
handle_return(Node, #wait{awaited = Nodes} = Wait) ->
    case lists:member(Node, Nodes) of
        true -> Wait#wait{awaited = lists:delete(Node, Nodes), waited_ms = 0, silent_ms = 0};
        false -> Wait
    end.

%% @doc Reports that a dial has reached a node, and has ended in a refusal.
-spec handle_answer(node(), wait()) -> wait().
handle_answer(Node, #wait{awaited = Awaited} = Wait) ->
    case is_list(Awaited) andalso lists:member(Node, Awaited) of
        true -> Wait#wait{silent_ms = 0};
        false -> Wait
    end.

%% @doc Reports the broadcast of another waiting node.
-spec handle_report(wait()) -> wait().
handle_report(Wait) ->
    Wait#wait{silent_ms = 0, unreported_ms = 0}.

%% @doc Lets time pass. A member that has just returned may still show that it works, so that counts
%% only at two ticks in a row.
-spec handle_tick(Timer :: reference(), Working :: [node()], wait()) -> wait().
handle_tick(Timer, Working, #wait{timer = Timer} = Before) ->
    #wait{waited_ms = Waited, silent_ms = Silent} = Wait = note_refusals(count_refusals(), Before),
    HasResumed = Working -- Wait#wait.working =/= Working,
    case HasResumed orelse Silent >= ?SILENT_MS orelse Waited >= ?LONGEST_MS of
        true ->
            Wait#wait{awaited = []};
        false ->
            schedule_tick(Wait#wait{
                awaited = update_awaited(Wait#wait.awaited),
                waited_ms = Waited + ?TICK_MS,
                silent_ms = Silent + ?TICK_MS,
                unreported_ms = Wait#wait.unreported_ms + ?TICK_MS,
                working = Working
            })
    end;
handle_tick(_Outdated, _Working, Wait) ->
    Wait.

note_refusals(Count, #wait{refusals = Count} = Wait) ->
    Wait;
note_refusals(_More, #wait{unreported_ms = Ms} = Wait) when Ms < ?REPORT_MS ->
    Wait#wait{silent_ms = 0};
note_refusals(_More, Wait) ->
    %% a broadcast may wait for the calling process
    _ = spawn(barrel_p2p_entries, broadcast, [barrel_p2p_entries:space(leaders, <<>>), "unrenewed"]),
    handle_report(Wait).

%% A sync gives names to the strangers, and `forget' removes a name.
update_awaited(strangers) ->
    case missing_members() of
        [] -> strangers;
        Nodes -> Nodes
    end;
update_awaited(Nodes) ->
    Known = [Node || {Node, _} <- barrel_p2p_directory:rows()] ++ barrel_p2p_remembered:absent(),
    Nodes -- (Nodes -- Known).

schedule_tick(#wait{awaited = []} = Wait) ->
    Wait;
schedule_tick(Wait) ->
    Wait#wait{timer = erlang:start_timer(?TICK_MS, self(), renewal_wait), refusals = count_refusals()}.

%% These include the dials of members that cannot be dialled.
count_refusals() ->
    count_refusals([token_expired, token_revoked]).

count_refusals(Codes) ->
    case barrel_p2p_token:is_configured() andalso barrel_p2p_endpoint:info() of
        #{handshakes := Counts} ->
            lists:sum([proplists:get_value(Code, Counts, 0) || Code <- Codes]);
        _ ->
            0
    end.
