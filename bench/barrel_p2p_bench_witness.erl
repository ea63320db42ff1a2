%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Records on a node when members, channels and services come and go.
%%%
%%% It never polls, and does constant work for each event, because the benchmark also measures the
%%% processor time of the node. Times are the system time in microseconds. Those of different nodes are
%%% comparable, because all run on one machine.
-module(barrel_p2p_bench_witness).

%% API
-export([start/0, await_count/2, await_service/1, losses/0]).

-export_type([loss/0]).

-type kind() :: members | channels | services.
-type loss() :: {verdict | nodedown, node(), Time :: integer()}.

-record(state, {
    %% What this node has now, each with the time of its arrival.
    present = #{members => #{}, channels => #{}, services => #{}} :: #{kind() => #{term() => integer()}},
    %% The time of the latest change of each kind.
    changed = #{members => 0, channels => 0, services => 0} :: #{kind() => integer()},
    losses = [] :: [loss()],
    waiting = [] :: [{Caller :: pid(), Question :: term()}]
}).

%% @doc Starts the process. Call it before the node joins.
-spec start() -> ok.
start() ->
    Witness = spawn(fun() ->
        ok = net_kernel:monitor_nodes(true),
        loop(#state{})
    end),
    true = register(?MODULE, Witness),
    ok = barrel_p2p:subscribe(Witness),
    ok = barrel_p2p:subscribe_services(Witness),
    [] = losses(),
    ok.

%% @doc Waits until there are exactly so many, not counting this node. Returns since when.
-spec await_count(kind(), non_neg_integer()) -> Time :: integer().
await_count(Kind, Count) ->
    ask({count, Kind, Count}).

%% @doc Waits for a service, and returns when it has appeared.
-spec await_service(Name :: term()) -> Time :: integer().
await_service(Name) ->
    ask({service, Name}).

%% @doc Returns each verdict `unreachable' and each `nodedown' so far.
-spec losses() -> [loss()].
losses() ->
    ask(losses).

ask(Question) ->
    ?MODULE ! {ask, self(), Question},
    receive
        {?MODULE, Answer} -> Answer
    end.

loop(State) ->
    receive
        Message ->
            #state{waiting = Waiting} = Next = handle(Message, State),
            loop(Next#state{waiting = [One || One <- Waiting, reply(One, Next) =:= later]})
    end.

handle({ask, Caller, Question}, #state{waiting = Waiting} = State) ->
    State#state{waiting = [{Caller, Question} | Waiting]};
handle({barrel_p2p_event, {node_up, Node}}, State) when Node =/= node() ->
    add(members, Node, State);
handle({barrel_p2p_event, {node_down, Node, _Reason}}, State) ->
    remove(members, Node, add_loss(verdict, Node, State));
handle({nodeup, Node}, State) ->
    add(channels, Node, State);
handle({nodedown, Node}, State) ->
    remove(channels, Node, add_loss(nodedown, Node, State));
handle({barrel_p2p_service_event, {service_registered, Name, _Node}}, State) ->
    add(services, Name, State);
handle(_Message, State) ->
    State.

add(Kind, Key, State) ->
    change(Kind, fun(Present) -> Present#{Key => now_us()} end, State).

remove(Kind, Key, State) ->
    change(Kind, fun(Present) -> maps:remove(Key, Present) end, State).

change(Kind, Change, #state{present = Present, changed = Changed} = State) ->
    State#state{present = maps:update_with(Kind, Change, Present), changed = Changed#{Kind := now_us()}}.

add_loss(What, Node, #state{losses = Losses} = State) ->
    State#state{losses = [{What, Node, now_us()} | Losses]}.

reply({Caller, Question}, State) ->
    case answer(Question, State) of
        {ok, Answer} ->
            Caller ! {?MODULE, Answer},
            done;
        error ->
            later
    end.

answer(losses, #state{losses = Losses}) ->
    {ok, Losses};
answer({service, Name}, #state{present = #{services := Services}}) ->
    maps:find(Name, Services);
answer({count, Kind, Count}, #state{present = Present, changed = Changed}) ->
    case map_size(maps:get(Kind, Present)) of
        Count -> maps:find(Kind, Changed);
        _ -> error
    end.

now_us() ->
    os:system_time(microsecond).
