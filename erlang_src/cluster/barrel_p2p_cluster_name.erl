%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The name of the cluster, as each member has it. It is for operators; the handshake does
%%% not use it.
%%%
%%% The process runs on a node with a token, and publishes its name as one internal entry.
-module(barrel_p2p_cluster_name).
-behaviour(gen_server).

%% API
-export([start_link/0, of_members/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-define(SPACE, barrel_p2p_entries:space(tags, <<"cluster">>)).
%% How often a node without a name looks for one. Its token file is read as often.
-define(CHECK_MS, 1000).

-type state() :: barrel_p2p_entries:subscription().

-spec start_link() -> {ok, pid()} | ignore | {error, term()}.
start_link() ->
    case barrel_p2p_token:is_configured() of
        true -> gen_server:start_link({local, ?MODULE}, ?MODULE, [], []);
        false -> ignore
    end.

%% @doc Returns the other reachable members, sorted, each with the name in its token or on its disk.
-spec of_members() -> [{node(), Name :: binary() | undefined}].
of_members() ->
    Nodes = [Node || {Node, #{status := up}} <- barrel_p2p_directory:rows(), Node =/= node()],
    [{Node, lookup(Node)} || Node <- lists:sort(Nodes)].

lookup(Node) ->
    case barrel_p2p_entries_table:find({?SPACE, 0, Node}) of
        {ok, Encoded} -> maps:get(<<"name">>, barrel_p2p_tags:decode(Encoded), undefined);
        error -> undefined
    end.

%% The supervisor restarts this process with `barrel_p2p_entries'.
-spec init([]) -> {ok, state()}.
init([]) ->
    {ok, Subscription, _Monitor} = barrel_p2p_entries:subscribe(?SPACE, []),
    self() ! publish,
    {ok, Subscription}.

-spec handle_call(term(), gen_server:from(), state()) -> {reply, {error, unknown_call}, state()}.
handle_call(_Request, _From, Subscription) ->
    {reply, {error, unknown_call}, Subscription}.

-spec handle_cast(term(), state()) -> {noreply, state()}.
handle_cast(Message, Subscription) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, Subscription}.

-spec handle_info(term(), state()) -> {noreply, state()}.
handle_info(publish, Subscription) ->
    ok = publish(barrel_p2p_token:status(), Subscription),
    {noreply, Subscription};
handle_info({barrel_p2p_entries, _Update}, Subscription) ->
    ok = barrel_p2p_entries:ack(Subscription),
    {noreply, Subscription};
handle_info(Message, Subscription) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, Subscription}.

%% A running node never changes a name that it has.
publish(#{cluster := Name}, Subscription) when is_binary(Name) ->
    barrel_p2p_entries:set(Subscription, [{0, #{<<"name">> => Name}}]);
publish(_Status, _Subscription) ->
    _ = barrel_p2p_routine:send_within(?CHECK_MS, publish),
    ok.
