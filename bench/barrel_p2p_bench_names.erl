%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Compares services with the names of `global' and the groups of `pg', on the same five nodes.
%%%
%%% `global' and `pg' need a full mesh, so the nodes run with `connect_all true' over the
%%% carrier of this library. A name has *arrived* when all four other nodes know it;
%%% `global:register_name/2' returns only then.
-module(barrel_p2p_bench_names).

-export([run/0]).
%% On the nodes
-export([listen/1, rate/2, arrivals/3, ready/1]).

-define(NODES, 5).
%% The rate is measured with ?RATE names, first with one writer and then with ?WRITERS.
-define(RATE, 500).
-define(WRITERS, 20).
-define(ARRIVALS, 200).
-define(WAIT_MS, 60000).

-spec run() -> ok.
run() ->
    Args = ["-kernel", "connect_all", "true", "prevent_overlapping_partitions", "false"],
    {ok, Cluster} = barrel_p2p_test_cluster:start(?NODES, #{args => Args, name => names}),
    [First | Others] = Nodes = barrel_p2p_test_cluster:nodes(Cluster),
    Call = fun(Node, Function, Arguments) ->
        barrel_p2p_test_cluster:call(Cluster, Node, ?MODULE, Function, Arguments)
    end,
    %% `global' completes the mesh
    _ = [barrel_p2p_test_cluster:call(Cluster, Node, net_adm, ping, [First]) || Node <- Others],
    [ok = barrel_p2p_test_cluster:await(Cluster, Node, {?MODULE, ready, [?NODES]}, ?WAIT_MS) || Node <- Nodes],
    io:format("~nThe same ~p nodes, fully connected:~n~n", [?NODES]),
    io:format("~-12s ~14s ~14s ~12s ~12s~n", ["", "names/s, 1", "names/s, " ++ integer_to_list(?WRITERS), "arrived p50", "p99, us"]),
    lists:foreach(
        fun(Kind) ->
            Listeners = [{Node, Call(Node, listen, [Kind])} || Node <- Others],
            Warm = Call(First, rate, [Kind, 1]),
            true = Warm > 0,
            One = Call(First, rate, [Kind, 1]),
            Many = Call(First, rate, [Kind, ?WRITERS]),
            {P50, P99} = Call(First, arrivals, [Kind, Listeners, ?ARRIVALS]),
            io:format("~-12s ~14b ~14b ~12b ~12b~n", [Kind, One, Many, P50, P99])
        end,
        [barrel_p2p, global, pg]
    ),
    barrel_p2p_test_cluster:stop(Cluster).

%%%===================================================================
%%% On the nodes
%%%===================================================================

ready(Number) ->
    _ = pg:start(pg),
    length(nodes()) =:= Number - 1 andalso length(barrel_p2p:members()) =:= Number.

%% Starts a process that answers `{ask, Name, From}' as soon as that name has arrived.
listen(Kind) ->
    Parent = self(),
    Pid = spawn(fun() ->
        ok = subscribe(Kind),
        Parent ! {self(), listens},
        listener_loop(#{}, #{})
    end),
    receive
        {Pid, listens} -> Pid
    end.

subscribe(barrel_p2p) ->
    barrel_p2p:subscribe_services();
subscribe(pg) ->
    {_, _} = pg:monitor_scope(pg),
    ok;
subscribe(global) ->
    ok.

listener_loop(Names, Waiting) ->
    receive
        {barrel_p2p_service_event, {service_registered, Name, _}} -> handle_arrival(Name, Names, Waiting);
        {_Monitor, join, Name, _} -> handle_arrival(Name, Names, Waiting);
        {ask, Name, From} when is_map_key(Name, Names) -> From ! {arrived, Name}, listener_loop(Names, Waiting);
        {ask, Name, From} -> listener_loop(Names, Waiting#{Name => From});
        _ -> listener_loop(Names, Waiting)
    end.

handle_arrival(Name, Names, Waiting) ->
    case maps:take(Name, Waiting) of
        {From, Rest} ->
            From ! {arrived, Name},
            listener_loop(Names, Rest);
        error ->
            listener_loop(Names#{Name => []}, Waiting)
    end.

%% Registrations per second. Each name has its own process.
rate(Kind, Writers) ->
    Names = [{rate, Writers, N} || N <- lists:seq(1, ?RATE)],
    Holders = [{Name, spawn(fun hold/0)} || Name <- Names],
    Shares = [[lists:nth(N, Holders) || N <- lists:seq(First, ?RATE, Writers)] || First <- lists:seq(1, Writers)],
    Start = erlang:monotonic_time(),
    Running = [spawn_monitor(fun() -> [ok = register(Kind, Name, Pid) || {Name, Pid} <- Share] end) || Share <- Shares],
    _ = [
        receive
            {'DOWN', Monitor, process, Pid, Reason} -> normal = Reason
        end
     || {Pid, Monitor} <- Running
    ],
    Took = erlang:convert_time_unit(erlang:monotonic_time() - Start, native, microsecond),
    _ = [ok = unregister(Kind, Name, Pid) || {Name, Pid} <- Holders],
    _ = [exit(Pid, kill) || {_, Pid} <- Holders],
    ?RATE * 1000000 div Took.

hold() ->
    receive
        never -> ok
    end.

%% Microseconds from the call until all other nodes have confirmed the name.
arrivals(Kind, Listeners, Number) ->
    Holder = spawn(fun hold/0),
    Took = lists:sort([arrival(Kind, {arrival, N}, Holder, Listeners) || N <- lists:seq(1, Number)]),
    exit(Holder, kill),
    {lists:nth(Number div 2, Took), lists:nth(Number * 99 div 100, Took)}.

arrival(Kind, Name, Holder, Listeners) ->
    _ = Kind =/= global andalso [Listener ! {ask, Name, self()} || {_, Listener} <- Listeners],
    Start = erlang:monotonic_time(),
    ok = register(Kind, Name, Holder),
    _ = Kind =/= global andalso
        [
            receive
                {arrived, Name} -> ok
            end
         || _ <- Listeners
        ],
    Took = erlang:convert_time_unit(erlang:monotonic_time() - Start, native, microsecond),
    ok = unregister(Kind, Name, Holder),
    Took.

register(barrel_p2p, Name, Pid) ->
    barrel_p2p:register_service(Name, Pid, #{});
register(global, Name, Pid) ->
    yes = global:register_name(Name, Pid, fun global:random_exit_name/3),
    ok;
register(pg, Name, Pid) ->
    pg:join(Name, Pid).

unregister(barrel_p2p, Name, _Pid) ->
    barrel_p2p:unregister_service(Name);
unregister(global, Name, _Pid) ->
    _ = global:unregister_name(Name),
    ok;
unregister(pg, Name, Pid) ->
    pg:leave(Name, Pid).
