%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Drains this node while {@link barrel_p2p_expiry} predicts the end of its links, and compares
%%% the clocks that the prediction needs. Runs in the process `barrel_p2p_token_watch'.
-module(barrel_p2p_expiry_watch).

%% API
-export([new/0, check/1, handle_message/2]).

-export_type([clocks/0, message/0]).

%% The offset of each compared clock, and when it was read, in monotonic milliseconds.
-opaque clocks() :: #{node() => {Seconds :: integer(), At :: integer()}}.
%% These arrive as the cast `{barrel_p2p_expiry_watch, Message}'. A neighbour sends `read_clock'.
-type message() :: {read_clock, node()} | {clock, node(), Seconds :: integer()}.

-define(SERVER, barrel_p2p_token_watch).
%% An offset must outlast its link until the member counts as unreachable.
-define(KEEP_MS, 120000).
-define(CALL_MS, 5000).
-define(WITHDRAW_MS, 1000).

%% @doc Returns the state in which no clock is known.
-spec new() -> clocks().
new() ->
    #{}.

%% @doc Has the lifecycle follow the token, and then begins or ends the drain. Call it every second.
-spec check(clocks()) -> clocks().
check(Before) ->
    Oldest = barrel_p2p_time:now_ms() - ?KEEP_MS,
    Clocks = maps:filter(fun(_Node, {_, At}) -> At > Oldest end, Before),
    ok = check(barrel_p2p_token:status(), Clocks),
    Clocks.

check(#{grant := Own, state := Validity}, Clocks) when Validity =:= valid; Validity =:= expiring ->
    {Neighbours, _Passive} = barrel_p2p_gossip:views(),
    View = #{
        now => os:system_time(second),
        own => Own,
        peers => maps:from_list(tokens(Neighbours ++ maps:keys(Clocks))),
        members => fun() -> tokens(barrel_p2p_directory:members()) end,
        offsets => maps:map(fun(_Node, {Seconds, _}) -> Seconds end, Clocks)
    },
    ok = barrel_p2p_gossip:check_token(barrel_p2p_expiry:judge_clock(View)),
    case barrel_p2p_token:has_clock_outrun_members(agrees) of
        %% the clock has jumped, and links notice that within a minute
        true ->
            follow(barrel_p2p_lifecycle:drain_cause(), true);
        false ->
            %% a draining node may refuse a new channel
            Refusing = barrel_p2p_voter_roster:departing() -- nodes(connected),
            Wanted = barrel_p2p_expiry:to_compare(View) -- Refusing,
            lists:foreach(fun compare_clocks/1, [N || N <- Wanted, lists:member(N, Neighbours)]),
            follow(barrel_p2p_lifecycle:drain_cause(), barrel_p2p_expiry:will_lose_links(View))
    end;
check(_EndedOrClosed, _Clocks) ->
    ok = barrel_p2p_gossip:check_token(agrees),
    follow(barrel_p2p_lifecycle:drain_cause(), false).

%% @doc Applies a message.
-spec handle_message(message(), clocks()) -> clocks().
handle_message({read_clock, Node}, Clocks) ->
    _ = barrel_p2p_spawn:unlinked(fun() -> read_clock(Node) end),
    Clocks;
handle_message({clock, Node, Seconds}, Clocks) ->
    Clocks#{Node => {Seconds, barrel_p2p_time:now_ms()}}.

tokens(Nodes) ->
    FindToken = fun(Node) ->
        case barrel_p2p_directory:lookup(Node) of
            {ok, Member} -> {true, {Node, maps:get(token, Member, none)}};
            {error, not_found} -> false
        end
    end,
    lists:filtermap(FindToken, Nodes).

compare_clocks(Node) ->
    barrel_p2p_spawn:unlinked(fun() ->
        ok = barrel_p2p_remote:cast({?SERVER, Node}, {?MODULE, {read_clock, node()}}),
        read_clock(Node)
    end).

read_clock(Node) ->
    try barrel_p2p_clock_offset:measure(Node, ?CALL_MS) of
        Ms -> gen_server:cast(?SERVER, {?MODULE, {clock, Node, Ms div 1000}})
    catch
        error:{erpc, _} -> ok
    end.

follow(none, _WillLoseLinks = true) ->
    barrel_p2p_log:report(warning, "this node drains, because an expiry is about to end its links", #{
        remedy => <<"write a new token to its token file, or correct the clocks; that ends the drain">>
    }),
    barrel_p2p_drain:start(expiry, keep_states, barrel_p2p_time:deadline(?WITHDRAW_MS));
follow(expiry, _WillLoseLinks = false) ->
    barrel_p2p_drain:cancel();
follow(_Cause, _WillLoseLinks) ->
    ok.
