%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Keeps the latest events of members and channels for the live page. It also runs without viewers,
%%% because an operator opens the page after the trouble has begun.
%%%
%%% An event is stored as it has arrived, and is formatted only for a viewer.
-module(barrel_p2p_page_events).
-behaviour(gen_server).

%% API
-export([start_link/0, list/1, stamp/1]).
%% Callbacks
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-export_type([event/0, stamped/0]).

-type event() :: #{
    id := pos_integer(),
    %% system time in milliseconds
    time := integer(),
    kind := atom(),
    node => binary(),
    name => binary(),
    reason => binary()
}.
-type stamped() :: {Id :: pos_integer(), TimeMs :: integer(), Message :: term()}.

%% The newest first. The lists are separate, so that the channels of tools do not displace a lost member.
-record(state, {members = [] :: [stamped()], channels = [] :: [stamped()]}).

%% Per list. Each frame repeats them.
-define(MAX_EVENTS, 50).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> gen_server:start_ret().
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Returns the latest events together with those of services, in no order.
-spec list(OfServices :: [stamped()]) -> [event()].
list(OfServices) ->
    lists:map(fun to_event/1, OfServices ++ gen_server:call(?MODULE, list, infinity)).

%% @doc Adds an id and the time to a message that has just arrived, or to `{skipped, services}'.
-spec stamp(Message :: term()) -> stamped().
stamp(Message) ->
    {erlang:unique_integer([positive, monotonic]), erlang:system_time(millisecond), Message}.

%%%===================================================================
%%% Callbacks
%%%===================================================================

%% @private
-spec init([]) -> {ok, #state{}}.
init([]) ->
    ok = barrel_p2p_events:subscribe(self()),
    %% a node monitor does not keep a channel open
    ok = net_kernel:monitor_nodes(true, [{node_type, all}]),
    {ok, #state{}}.

%% @private
-spec handle_call(list, gen_server:from(), #state{}) -> {reply, [stamped()], #state{}}.
handle_call(list, _From, #state{members = Members, channels = Channels} = State) ->
    {reply, Members ++ Channels, State}.

%% @private
-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%% @private
-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({barrel_p2p_event, _} = Message, #state{members = Members} = State) ->
    {noreply, State#state{members = add(Message, Members)}};
handle_info({Kind, _Node, _Info} = Message, State) when Kind =:= nodeup; Kind =:= nodedown ->
    {noreply, State#state{channels = add(Message, State#state.channels)}};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%%%===================================================================
%%% Internal
%%%===================================================================

add(Message, Events) ->
    lists:sublist([stamp(Message) | Events], ?MAX_EVENTS).

to_event({Id, Time, Message}) ->
    Fields = to_fields(Message),
    Fields#{id => Id, time => Time}.

to_fields({nodeup, Node, _}) ->
    about(channel_up, Node);
to_fields({nodedown, Node, _}) ->
    about(channel_down, Node);
to_fields({barrel_p2p_event, {partitioned, true}}) ->
    #{kind => partitioned};
to_fields({barrel_p2p_event, {partitioned, false}}) ->
    #{kind => healed};
to_fields({barrel_p2p_event, {Kind, Node, Reason}}) ->
    with_reason(about(Kind, Node), Reason);
to_fields({barrel_p2p_event, {Kind, Node}}) ->
    about(Kind, Node);
to_fields({barrel_p2p_event, Kind}) ->
    #{kind => Kind};
to_fields({barrel_p2p_service_event, {Kind, Name, Node}}) ->
    about_service(Kind, Name, Node);
to_fields({barrel_p2p_service_event, {Kind, Name, Node, Reason}}) ->
    with_reason(about_service(Kind, Name, Node), Reason);
to_fields({skipped, Source}) ->
    #{kind => skipped, name => atom_to_binary(Source)}.

about(Kind, Node) ->
    #{kind => Kind, node => barrel_p2p_page_state:label(Node)}.

about_service(Kind, Name, Node) ->
    Fields = about(Kind, Node),
    Fields#{name => barrel_p2p_page_state:name(Name)}.

%% The exit reason of a local service can contain its state, so only a leading atom is shown.
with_reason(Event, Reason) when is_atom(Reason) -> Event#{reason => barrel_p2p_page_state:label(Reason)};
with_reason(Event, Reason) when tuple_size(Reason) > 0 -> with_reason(Event, element(1, Reason));
with_reason(Event, _Reason) -> Event.
