%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Groups beside `pg' and syn. All three have `join/3' and `leave/3' with the same arguments.
-module(barrel_p2p_bench_feature_groups).

%% API
-export([start/2, scenes/0]).

-define(MEMBERS, 3000).
%% The note of a leave is removed within this time.
-define(LEAVE_NOTES_MS, 2500).

-spec start(barrel_p2p_bench_features:side(), [node()]) -> ok.
start(ours, Nodes) ->
    barrel_p2p_bench_libraries:start_child(Nodes, barrel_p2p_pg:child_spec(bench));
start(peers, Nodes) ->
    ok = barrel_p2p_bench_libraries:start_child(Nodes, #{id => pg, start => {pg, start_link, [bench]}}),
    barrel_p2p_bench_libraries:start_syn(Nodes).

-spec scenes() -> [barrel_p2p_bench_features:scene()].
scenes() ->
    Subjects = barrel_p2p_bench_libraries:select([
        {barrel_p2p, {"ours", ours, barrel_p2p_pg}},
        {kernel, {"`pg`", peers, pg}},
        {syn, {"syn", peers, syn}}
    ]),
    [scene(Subjects, 6, 100000), scene(Subjects, ?MEMBERS, 2000)].

%% The members of a round form groups of `Size'.
scene(Subjects, Size, Reads) ->
    Title = fun(Operation) -> io_lib:format("~s, ~b members", [Operation, Size]) end,
    Groups = ?MEMBERS div Size,
    Has = fun(Module, Round, Number, Count) -> length(list_members(Module, {Round, Number})) =:= Count end,
    AllHave = fun(Module, Round, Count) -> lists:all(fun(N) -> Has(Module, Round, N, Count) end, lists:seq(1, Groups)) end,
    #{
        subjects => Subjects,
        prepare => fun(_Module, Round) -> start_members(Round, Groups, Size) end,
        steps => [
            #{
                title => Title("join"),
                operations => ?MEMBERS,
                run => fun(Module, Members) -> [ok = Module:join(bench, Group, Pid) || {Group, Pid} <- Members] end,
                is_visible => fun(Module, Round) -> Has(Module, Round, Groups, Size) end,
                is_complete => fun(Module, Round) -> AllHave(Module, Round, Size) end,
                target => {cost, 2}
            },
            #{
                title => Title("list the members"),
                operations => Reads,
                run => fun(Module, [{Group, _} | _]) ->
                    barrel_p2p_bench_callers:repeat(Reads, fun(_) -> [_ | _] = list_members(Module, Group) end)
                end
            },
            #{
                title => Title("leave"),
                operations => ?MEMBERS,
                run => fun(Module, Members) -> [ok = Module:leave(bench, Group, Pid) || {Group, Pid} <- Members] end,
                is_visible => fun(Module, Round) -> Has(Module, Round, Groups, 0) end,
                is_complete => fun(Module, Round) -> AllHave(Module, Round, 0) end,
                aftermath_ms => ?LEAVE_NOTES_MS,
                target => {cost, 2}
            }
        ]
    }.

start_members(Round, Groups, Size) ->
    [{{Round, Number}, spawn(timer, sleep, [infinity])} || Number <- lists:seq(1, Groups), _ <- lists:seq(1, Size)].

list_members(syn, Group) -> syn:members(bench, Group);
list_members(Module, Group) -> Module:get_members(bench, Group).
