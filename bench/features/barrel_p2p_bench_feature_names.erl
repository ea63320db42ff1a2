%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc `via' names beside `global', syn and Horde. Each name belongs to a `gen_server'.
-module(barrel_p2p_bench_feature_names).

%% API
-export([start/2, scenes/0]).

-define(LOOKUPS, 200000).

-spec start(barrel_p2p_bench_features:side(), [node()]) -> ok.
start(ours, _Nodes) ->
    ok;
start(peers, Nodes) ->
    ok = barrel_p2p_bench_libraries:start_syn(Nodes),
    barrel_p2p_bench_libraries:start_horde(Nodes).

-spec scenes() -> [barrel_p2p_bench_features:scene()].
scenes() ->
    Subjects = barrel_p2p_bench_libraries:select([
        {barrel_p2p, {"ours", ours, barrel_p2p}},
        {kernel, {"`global`", peers, global}},
        {syn, {"syn", peers, syn}},
        {horde, {"Horde", peers, 'Elixir.Horde.Registry'}}
    ]),
    [scene(Subjects, 500), scene(Subjects, 4000)].

scene(Subjects, Count) ->
    Title = fun(Operation) -> io_lib:format("~s, ~b names", [Operation, Count]) end,
    Has = fun(Registry, Round) -> is_registered(Registry, name(Registry, Round, Count)) end,
    List = fun(Registry, Round) -> [name(Registry, Round, Number) || Number <- lists:seq(1, Count)] end,
    CountKnown = fun(Registry, Round) -> length([Name || Name <- List(Registry, Round), is_registered(Registry, Name)]) end,
    #{
        subjects => Subjects,
        prepare => List,
        steps => [
            #{
                title => Title("start with a name"),
                operations => Count,
                run => fun(Registry, Names) -> lists:foreach(fun(Name) -> start_server(Registry, Name) end, Names) end,
                is_visible => Has,
                is_complete => fun(Registry, Round) -> CountKnown(Registry, Round) =:= Count end
            },
            #{
                title => Title("look up"),
                operations => ?LOOKUPS,
                run => fun(Registry, Names) -> look_up(Registry, Names, ?LOOKUPS div Count) end
            },
            #{
                title => Title("stop"),
                operations => Count,
                run => fun(Registry, Names) -> lists:foreach(fun(Name) -> stop_server(Registry, Name) end, Names) end,
                is_visible => fun(Registry, Round) -> not Has(Registry, Round) end,
                is_complete => fun(Registry, Round) -> CountKnown(Registry, Round) =:= 0 end
            }
        ]
    }.

name(syn, Round, Number) -> {bench, {Round, Number}};
name('Elixir.Horde.Registry', Round, Number) -> {horde, {Round, Number}};
name(_Registry, Round, Number) -> {Round, Number}.

is_registered(Registry, Name) ->
    is_pid(Registry:whereis_name(Name)).

start_server(Registry, Name) ->
    {ok, _} = gen_server:start({via, Registry, Name}, barrel_p2p_bench_server, [], []).

stop_server(Registry, Name) ->
    true = exit(Registry:whereis_name(Name), shutdown).

look_up(Registry, Names, Times) ->
    LookUp = fun(Name) -> true = is_registered(Registry, Name) end,
    barrel_p2p_bench_callers:repeat(Times, fun(_) -> lists:foreach(LookUp, Names) end).
