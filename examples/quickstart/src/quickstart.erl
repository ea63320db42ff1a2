%%% @doc A greeter. Each node runs one, and every node can call all of them.
-module(quickstart).
-behaviour(gen_server).

-export([start_link/0, greet/2, greetings/0, listen/0]).
-export([init/1, handle_call/3, handle_cast/2]).

%% @doc Starts the greeter of this node, as the service `{greeter, node()}'.
-spec start_link() -> gen_server:start_ret().
start_link() ->
    gen_server:start_link({via, barrel_p2p, {greeter, node()}}, ?MODULE, [], []).

%% @doc Calls the greeter of a node. Exits with `noproc' if that node is down.
-spec greet(node(), Name :: binary()) -> {hello, binary(), node()}.
greet(Node, Name) when is_binary(Name) ->
    gen_server:call({via, barrel_p2p, {greeter, Node}}, {greet, Name}).

%% @doc Returns each name and the node that greeted it last, from the local copy of the map.
-spec greetings() -> [{binary(), node()}].
greetings() ->
    lists:sort(barrel_p2p:map_to_list(greetings)).

%% @doc Joins the caller to the group that gets `{greeted, Name, Node}' for each greeting.
-spec listen() -> ok | {error, term()}.
listen() ->
    barrel_p2p:join_group(listeners, self()).

%% @private
-spec init([]) -> {ok, no_state}.
init([]) ->
    {ok, no_state}.

%% @private
-spec handle_call({greet, binary()}, gen_server:from(), no_state) -> {reply, term(), no_state}.
handle_call({greet, Name}, _From, State) ->
    ok = barrel_p2p:map_put(greetings, Name, node()),
    ok = barrel_p2p:publish(listeners, {greeted, Name, node()}),
    {reply, {hello, Name, node()}, State}.

%% @private
-spec handle_cast(term(), no_state) -> {noreply, no_state}.
handle_cast(_Message, State) ->
    {noreply, State}.
