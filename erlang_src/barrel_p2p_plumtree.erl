%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Broadcasts to all members.
%%%
%%% A message goes along a spanning tree of the overlay and reaches each member
%%% at most once; who joins later does not get it. A subscriber gets
%%% `{plumtree_broadcast, {Tag, Payload}}', also for what this node sends itself
%%% when it subscribed to that tag or to all.
%%%
%%% Messages are delivered to each subscriber as they come, however many it has not read: one that does not
%%% read grows by each message. A subscriber that may fall behind watches its `message_queue_len' and unsubscribes.
%%%
%%% A message of others that wants more new atoms than `max_remote_atoms' has left, or that
%%% is no term, is counted and dropped ({@link barrel_p2p_term}).
-module(barrel_p2p_plumtree).
-behaviour(gen_server).

%% API
-export([broadcast/2, subscribe/1, subscribe/2, unsubscribe/1, get_stats/0]).

-export_type([stats/0]).
%% For barrel_p2p_gossip, barrel_p2p_metrics and barrel_p2p_sup
-export([start_link/0, received/1, find_tree/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

%% Counts since the gossip started, but for the first four, which say how it is now.
-type stats() :: #{
    eager_peers := non_neg_integer(),
    lazy_peers := non_neg_integer(),
    %% ids of messages that passed, and are still known
    cached_messages := non_neg_integer(),
    %% messages that were announced and are waited for
    pending_ihaves := non_neg_integer(),
    %% of this node
    broadcasts := non_neg_integer(),
    gossip_sent := non_neg_integer(),
    gossip_received := non_neg_integer(),
    %% of those received, known already
    duplicates := non_neg_integer(),
    ihave_sent := non_neg_integer(),
    ihave_received := non_neg_integer(),
    graft_sent := non_neg_integer(),
    graft_received := non_neg_integer(),
    prune_sent := non_neg_integer(),
    prune_received := non_neg_integer(),
    %% announced, and given by nobody
    lost := non_neg_integer(),
    %% messages that came and hold terms that this node does not take
    undecodable := non_neg_integer()
}.

-record(state, {
    subscribers = #{} :: #{pid() => {Monitor :: reference(), all | [term()]}},
    undecodable = 0 :: non_neg_integer()
}).

%% An answer of the node thread; it waits for nobody.
-define(STATS_MS, 5000).
%% With room for the envelope of the wire.
-define(MAX_BYTES, 1048576 - 64).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Sends a message. `busy': too much waits on the links already; `too_large': more
%% than 1 MiB encoded.
-spec broadcast(Tag :: term(), Payload :: term()) -> ok | {error, busy | too_large | not_listening}.
broadcast(Tag, Payload) ->
    Message = {Tag, Payload},
    %% a very large one is refused before it is encoded
    case barrel_p2p_term:is_larger(Message, ?MAX_BYTES) of
        true -> {error, too_large};
        false -> send(term_to_binary(Message, [{minor_version, 2}]))
    end.

send(Body) ->
    case byte_size(Body) > ?MAX_BYTES of
        true ->
            {error, too_large};
        false ->
            case barrel_p2p_gossip:write(fun(Handle, Id) -> barrel_p2p_nif:gossip_broadcast(Handle, Id, Body) end) of
                ok -> received(Body);
                {error, full} -> {error, busy};
                {error, closed} -> {error, not_listening};
                {error, _} = Error -> Error
            end
    end.

%% @doc From now on this process gets all messages.
-spec subscribe(pid()) -> ok.
subscribe(Pid) when is_pid(Pid) ->
    gen_server:call(?MODULE, {subscribe, Pid, all}).

%% @doc From now on this process gets the messages with this tag.
-spec subscribe(pid(), Tag :: term()) -> ok.
subscribe(Pid, Tag) when is_pid(Pid) ->
    gen_server:call(?MODULE, {subscribe, Pid, Tag, one}).

-spec unsubscribe(pid()) -> ok.
unsubscribe(Pid) ->
    gen_server:call(?MODULE, {unsubscribe, Pid}).

%% @doc How the tree fares. The figures count all that goes along it: services, maps and
%% members too. Without a gossip all are zero.
-spec get_stats() -> stats().
get_stats() ->
    Tree =
        case find_tree() of
            {ok, Figures} -> Figures;
            {error, _} -> #{}
        end,
    Undecodable = gen_server:call(?MODULE, undecodable),
    maps:merge(maps:from_keys(figures(), 0), Tree#{undecodable => Undecodable}).

figures() ->
    [
        eager_peers, lazy_peers, cached_messages, pending_ihaves, broadcasts, gossip_sent, gossip_received, duplicates,
        ihave_sent, ihave_received, graft_sent, graft_received, prune_sent, prune_received, lost, undecodable
    ].

%% @private What the gossip counts, if it answers.
-spec find_tree() -> {ok, #{atom() => non_neg_integer()}} | {error, busy | closed | timeout}.
find_tree() ->
    case barrel_p2p_endpoint:ask(fun barrel_p2p_nif:gossip_tree/2, ?STATS_MS) of
        {ok, {tree, _, Figures}} -> {ok, Figures};
        {error, _} = Error -> Error
    end.

%% @private A message came.
-spec received(binary()) -> ok.
received(Body) ->
    gen_server:cast(?MODULE, {received, Body}).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

-spec init([]) -> {ok, #state{}}.
init([]) ->
    {ok, #state{}}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}}.
handle_call(undecodable, _From, #state{undecodable = Undecodable} = State) ->
    {reply, Undecodable, State};
handle_call({subscribe, Pid, all}, _From, State) ->
    {reply, ok, wanting(Pid, fun(_) -> all end, State)};
handle_call({subscribe, Pid, Tag, one}, _From, State) ->
    More = fun
        (all) -> all;
        (Tags) -> [Tag | lists:delete(Tag, Tags)]
    end,
    {reply, ok, wanting(Pid, More, State)};
handle_call({unsubscribe, Pid}, _From, #state{subscribers = Subscribers} = State) ->
    case maps:take(Pid, Subscribers) of
        {{Monitor, _}, Rest} ->
            erlang:demonitor(Monitor, [flush]),
            {reply, ok, State#state{subscribers = Rest}};
        error ->
            {reply, ok, State}
    end;
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast({received, Body}, #state{undecodable = Undecodable} = State) ->
    case barrel_p2p_term:decode(Body) of
        {ok, {Tag, _} = Message} ->
            deliver(Tag, Message, State),
            {noreply, State};
        _ ->
            {noreply, State#state{undecodable = Undecodable + 1}}
    end;
handle_cast(_Message, State) ->
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({'DOWN', _Monitor, process, Pid, _Reason}, #state{subscribers = Subscribers} = State) ->
    {noreply, State#state{subscribers = maps:remove(Pid, Subscribers)}};
handle_info(_Message, State) ->
    {noreply, State}.

%%%===================================================================
%%% Internal
%%%===================================================================

wanting(Pid, Change, #state{subscribers = Subscribers} = State) ->
    {Monitor, Tags} =
        case Subscribers of
            #{Pid := Known} -> Known;
            _ -> {erlang:monitor(process, Pid), []}
        end,
    State#state{subscribers = Subscribers#{Pid => {Monitor, Change(Tags)}}}.

deliver(Tag, Message, #state{subscribers = Subscribers}) ->
    Wants = fun
        (all) -> true;
        (Tags) -> lists:member(Tag, Tags)
    end,
    _ = [Pid ! {plumtree_broadcast, Message} || {Pid, {_, Tags}} <- maps:to_list(Subscribers), Wants(Tags)],
    ok.
