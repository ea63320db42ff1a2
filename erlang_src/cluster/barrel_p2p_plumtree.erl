%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Broadcasts to all members.
%%%
%%% ```
%%% ok = barrel_p2p_plumtree:subscribe(self(), evict),
%%% ok = barrel_p2p_plumtree:broadcast(evict, {user, 42}),     % on any node
%%% receive {plumtree_broadcast, {evict, {user, 42}}} -> ok end.
%%% '''
%%%
%%% To send to many processes, prefer a group of {@link barrel_p2p_pg}. Use this module for a
%%% message that every node needs. See
%%% <a href="concepts-broadcast.md">docs/concepts/broadcast.md</a>.
%%%
%%% A message travels along a spanning tree of the overlay and reaches each member at most once. Nodes that
%%% join later do not get it. Subscribers receive `{plumtree_broadcast, {Tag, Payload}}', including those on
%%% the sending node.
%%%
%%% Delivery has no flow control, so the mailbox of a slow subscriber grows without limit. A subscriber that
%%% may fall behind should watch its `message_queue_len' and unsubscribe.
%%%
%%% A message that cannot be decoded, or needs more new atoms than `max_remote_atoms' still allows, is
%%% counted and dropped.
-module(barrel_p2p_plumtree).
-behaviour(gen_server).

%% API
-export([broadcast/2, subscribe/1, subscribe/2, unsubscribe/1, get_stats/0]).

-export_type([stats/0]).
%% Internal
-export([start_link/0, received/1, find_stats/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-type stats() :: #{
    eager_peers := non_neg_integer(),
    lazy_peers := non_neg_integer(),
    cached_messages := non_neg_integer(),
    pending_ihaves := non_neg_integer(),
    broadcasts := non_neg_integer(),
    gossip_sent := non_neg_integer(),
    gossip_received := non_neg_integer(),
    duplicates := non_neg_integer(),
    ihave_sent := non_neg_integer(),
    ihave_received := non_neg_integer(),
    graft_sent := non_neg_integer(),
    graft_received := non_neg_integer(),
    prune_sent := non_neg_integer(),
    prune_received := non_neg_integer(),
    lost := non_neg_integer(),
    undecodable := non_neg_integer()
}.
%% The first four values are gauges. The others count since the gossip node started.
%% <ul>
%% <li>`cached_messages': message ids that are remembered to detect duplicates.</li>
%% <li>`pending_ihaves': messages that were announced but have not arrived yet.</li>
%% <li>`broadcasts': broadcasts that originated on this node.</li>
%% <li>`duplicates': received messages that were already known.</li>
%% <li>`lost': broadcasts that were announced and never arrived, without the changes that a sync repairs.</li>
%% <li>`undecodable': received messages that this node could not decode.</li>
%% </ul>

-record(state, {
    %% a topic is `all' or `{tag, Tag}'
    subscribers :: barrel_p2p_topics:topics(),
    undecodable = 0 :: non_neg_integer()
}).

%% Timeout for queries to the gossip thread, which never blocks.
-define(STATS_MS, 5000).
%% Leaves room for the wire envelope.
-define(MAX_BYTES, 1048576 - 64).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Sends `{Tag, Payload}' to the subscribers on all members. `ok' does not confirm delivery. Errors:
%% `busy' if too much data is queued on the links, `too_large' if the encoded message exceeds about 1 MiB,
%% `not_listening' if the gossip node is not running, `not_distributed' in a task without a node name.
-spec broadcast(Tag :: term(), Payload :: term()) ->
    ok | {error, busy | too_large | not_listening | not_distributed}.
broadcast(Tag, Payload) ->
    Message = {Tag, Payload},
    %% refuse a very large message without encoding it
    case barrel_p2p_term:is_larger(Message, ?MAX_BYTES) of
        true -> {error, too_large};
        false -> barrel_p2p_mode:unless_task(fun() -> send(term_to_binary(Message, [{minor_version, 2}])) end)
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

%% @doc Subscribes `Pid' to all messages, until it unsubscribes or exits.
-spec subscribe(pid()) -> ok.
subscribe(Pid) when is_pid(Pid) ->
    gen_server:call(?MODULE, {subscribe, Pid, all}).

%% @doc Subscribes `Pid' to the messages with this tag. Each call adds a tag.
-spec subscribe(pid(), Tag :: term()) -> ok.
subscribe(Pid, Tag) when is_pid(Pid) ->
    gen_server:call(?MODULE, {subscribe, Pid, {tag, Tag}}).

%% @doc Ends all subscriptions of `Pid'.
-spec unsubscribe(pid()) -> ok.
unsubscribe(Pid) ->
    gen_server:call(?MODULE, {unsubscribe, Pid}).

%% @doc Returns the statistics of the broadcast tree. They include the traffic for services, maps and
%% members. Without a gossip node, all but `undecodable' are zero.
-spec get_stats() -> stats().
get_stats() ->
    Tree =
        case find_stats() of
            {ok, Stats} -> Stats;
            {error, _} -> #{}
        end,
    Undecodable = gen_server:call(?MODULE, undecodable),
    maps:merge(maps:from_keys(stat_keys(), 0), Tree#{undecodable => Undecodable}).

stat_keys() ->
    [
        eager_peers, lazy_peers, cached_messages, pending_ihaves, broadcasts, gossip_sent, gossip_received, duplicates,
        ihave_sent, ihave_received, graft_sent, graft_received, prune_sent, prune_received, lost, undecodable
    ].

%% @private Returns the gossip node's statistics, or an error if it does not reply.
-spec find_stats() -> {ok, #{atom() => non_neg_integer()}} | {error, busy | closed | timeout}.
find_stats() ->
    case barrel_p2p_endpoint:request(fun barrel_p2p_nif:gossip_tree/2, ?STATS_MS) of
        {ok, {tree, _, Stats}} -> {ok, Stats};
        {error, _} = Error -> Error
    end.

%% @private Delivers an encoded message to the local subscribers.
-spec received(binary()) -> ok.
received(Body) ->
    gen_server:cast(?MODULE, {received, Body}).

%%%===================================================================
%%% gen_server
%%%===================================================================

%% @doc Starts the server. Only the supervisor of the library calls it.
-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @private
-spec init([]) -> {ok, #state{}}.
init([]) ->
    {ok, #state{subscribers = barrel_p2p_topics:restore(?MODULE)}}.

%% @private
-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}}.
handle_call(undecodable, _From, #state{undecodable = Undecodable} = State) ->
    {reply, Undecodable, State};
handle_call({subscribe, Pid, Topic}, _From, #state{subscribers = Subscribers} = State) ->
    {reply, barrel_p2p_topics:add(Pid, Topic, Subscribers), State};
handle_call({unsubscribe, Pid}, _From, State) ->
    {reply, ok, remove_subscriber(Pid, State)};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

%% @private
-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast({received, Body}, #state{undecodable = Undecodable} = State) ->
    case barrel_p2p_term:decode(Body) of
        {ok, {Tag, _} = Message} ->
            ok = deliver(Tag, Message, State),
            {noreply, State};
        _ ->
            {noreply, State#state{undecodable = Undecodable + 1}}
    end;
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%% @private
-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({subscriber_down, _Monitor, process, Pid, _Reason}, State) ->
    {noreply, remove_subscriber(Pid, State)};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%%%===================================================================
%%% Internal
%%%===================================================================

remove_subscriber(Pid, #state{subscribers = Subscribers} = State) ->
    _Unused = barrel_p2p_topics:remove(Pid, Subscribers),
    State.

deliver(Tag, Message, #state{subscribers = Subscribers}) ->
    barrel_p2p_topics:send({plumtree_broadcast, Message}, [all, {tag, Tag}], Subscribers).
