%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Closes distribution channels that nobody uses.
%%%
%%% Any member is addressed from any other, so without this each node would in time have
%%% a channel to each other one. A channel is a candidate when no message has passed
%%% either way for `dist_gc_min_age_ms'; ticks are no messages. Then both ends look whether
%%% something holds on to the other node ({@link barrel_p2p_dist_look}), and agree
%%% ({@link barrel_p2p_dist_idle}); one hit on either side keeps the channel. Whoever
%%% addresses the node later opens another one.
%%%
%%% Nothing is closed where that would change more than the number of channels: with
%%% `connect_all true', where `global' wants everybody connected; with `dist_auto_connect'
%%% `never' or `once', where nobody could connect again; on a node that does not listen,
%%% whose name may go with its last connection.
%%%
%%% Looking is the work of a process of low priority, one at a time. What peers ask
%%% meanwhile is looked for in the next round, all at once.
-module(barrel_p2p_dist_gc).
-behaviour(gen_server).

%% API
-export([start_link/0, sweep_now/0, closes_idle/0, asked/3]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).
%% Internal, exported for tests
-export([is_allowed/1]).

-record(state, {
    looking :: {pid(), reference()} | undefined,
    %% what the next look is for: a channel each
    questions = #{} :: #{Output :: pid() => {node(), N :: non_neg_integer()}},
    sweep = false :: boolean(),
    %% who waits for the sweep that is to come, and for the one under way
    callers = [] :: [gen_server:from()],
    served = [] :: [gen_server:from()]
}).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Looks for channels to close now. They close after this has answered, as soon as the
%% other ends agree.
-spec sweep_now() -> ok.
sweep_now() ->
    gen_server:call(?MODULE, sweep, infinity).

%% @doc Whether this node closes channels that are idle, so that others open them again when they need one.
-spec closes_idle() -> boolean().
closes_idle() ->
    is_allowed(settings()).

%% @private A peer wants to close a channel. Its controller hears `{looked, N, free | held}'.
-spec asked(Output :: pid(), node(), N :: non_neg_integer()) -> ok.
asked(Output, Node, N) ->
    case whereis(?MODULE) of
        undefined ->
            Output ! {looked, N, held},
            ok;
        Pid ->
            gen_server:cast(Pid, {asked, Output, Node, N})
    end.

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    ok = sweep_later(),
    {ok, #state{}}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {noreply, #state{}} | {reply, {error, unknown_call}, #state{}}.
handle_call(sweep, From, #state{callers = Callers} = State) ->
    {noreply, look(State#state{sweep = true, callers = [From | Callers]})};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast({asked, Output, Node, N}, #state{questions = Questions} = State) ->
    {noreply, look(State#state{questions = Questions#{Output => {Node, N}}})};
handle_cast(_Message, State) ->
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info(sweep, State) ->
    ok = sweep_later(),
    {noreply, look(State#state{sweep = true})};
handle_info({'DOWN', Monitor, process, Pid, _Reason}, #state{looking = {Pid, Monitor}, served = Served} = State) ->
    lists:foreach(fun(From) -> gen_server:reply(From, ok) end, Served),
    {noreply, look(State#state{looking = undefined, served = []})};
handle_info(_Message, State) ->
    {noreply, State}.

%%%===================================================================
%%% Looking
%%%===================================================================

look(#state{looking = {_, _}} = State) ->
    State;
look(#state{sweep = false, questions = Questions} = State) when map_size(Questions) =:= 0 ->
    State;
look(#state{sweep = Sweep, questions = Questions, callers = Callers} = State) ->
    Looking = spawn_opt(fun() -> round(Sweep, Questions) end, [monitor, {priority, low}]),
    State#state{looking = Looking, questions = #{}, sweep = false, callers = [], served = Callers}.

round(Sweep, Questions) ->
    Old = [Channel || closes_idle(), Channel <- old_channels()],
    Asked = maps:to_list(Questions),
    Ours = [Channel || Sweep, Channel <- Old],
    Nodes = [Node || #{node := Node} <- Ours] ++ [Node || {_, {Node, _}} <- Asked],
    Held = barrel_p2p_dist_look:held(lists:usort(Nodes)),
    %% the operators of both ends say how old is old
    Ready = [Output || #{output := Output, node := Node} <- Old, not lists:member(Node, Held)],
    lists:foreach(fun({Output, {_Node, N}}) -> Output ! {looked, N, verdict(lists:member(Output, Ready))} end, Asked),
    lists:foreach(
        fun(#{output := Output, counts := Counts}) ->
            _ = lists:member(Output, Ready) andalso (Output ! {collect, Counts})
        end,
        Ours
    ).

verdict(true) -> free;
verdict(false) -> held.

old_channels() ->
    MinAge = barrel_p2p_config:get(dist_gc_min_age_ms),
    [Channel || #{silent_ms := Silent} = Channel <- barrel_p2p_dist_ctrl:channels(), Silent >= MinAge].

settings() ->
    #{
        connect_all => barrel_p2p_check:connect_all(),
        dist_auto_connect => application:get_env(kernel, dist_auto_connect, undefined),
        listens => barrel_p2p_dist:listen_port() =/= undefined
    }.

%% @private
-spec is_allowed(#{connect_all := boolean(), dist_auto_connect := term(), listens := boolean()}) -> boolean().
is_allowed(#{connect_all := ConnectAll, dist_auto_connect := Auto, listens := Listens}) ->
    not ConnectAll andalso Listens andalso not lists:member(Auto, [never, once]).

sweep_later() ->
    _ = erlang:send_after(barrel_p2p_config:get(dist_gc_sweep_period_ms), self(), sweep),
    ok.
