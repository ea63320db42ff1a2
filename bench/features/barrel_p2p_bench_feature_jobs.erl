%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A queue beside Oban, from adding a job until it has run. Each node works with a concurrency of 10, and a job
%%% only reports to the node that has added it.
-module(barrel_p2p_bench_feature_jobs).

%% API
-export([start/2, scenes/0]).
%% Callback of the queue, and of the worker of Oban
-export([run_job/3]).

-define(WAIT_MS, 120000).

-spec start(barrel_p2p_bench_features:side(), [node()]) -> ok.
start(ours, Nodes) ->
    barrel_p2p_bench_libraries:start_child(Nodes, barrel_p2p_queue:child_spec(#{queue => bench, run => {?MODULE, run_job}}));
start(peers, Nodes) ->
    ok = barrel_p2p_bench_libraries:start_repo(Nodes),
    'Elixir.Bench.Worker':start(Nodes).

-spec scenes() -> [barrel_p2p_bench_features:scene()].
scenes() ->
    Subjects = barrel_p2p_bench_libraries:select([{barrel_p2p, {"ours", ours, queue}}, {oban, {"Oban", peers, oban}}]),
    [scene(Subjects, 1, 200, 300), scene(Subjects, 48, 200, 50), scene(Subjects, 48, 20000, 10)].

scene(Subjects, Callers, Bytes, Times) ->
    Step = #{
        title => ["add and run, ", barrel_p2p_bench_callers:describe_bytes(Bytes), ", ", barrel_p2p_bench_callers:describe(Callers)],
        operations => Callers * Times,
        run => fun(Library, {Prefix, Filler}) ->
            true = register(?MODULE, self()),
            Payload = #{<<"node">> => atom_to_binary(node()), <<"filler">> => Filler},
            Add = fun(Caller, Number) -> ok = add(Library, Prefix + Caller * Times + Number, Payload) end,
            ok = barrel_p2p_bench_callers:run(lists:seq(0, Callers - 1), Times, Add),
            All = lists:seq(Prefix + 1, Prefix + Callers * Times),
            All = lists:sort([receive_run() || _ <- All])
        end
    },
    %% The arguments of Oban are JSON.
    Prepare = fun(_Library, _Round) -> {erlang:system_time(microsecond), binary:encode_hex(rand:bytes(Bytes div 2))} end,
    #{subjects => Subjects, prepare => Prepare, steps => [Step]}.

add(queue, Key, Payload) -> barrel_p2p_queue:add(bench, Key, Payload);
add(oban, Key, Payload) -> 'Elixir.Bench.Worker':add(Key, Payload).

receive_run() ->
    receive
        {ran, Key} -> Key
    after ?WAIT_MS -> error(job_did_not_run)
    end.

-spec run_job(Key :: integer(), Payload :: #{binary() => term()}, Info :: term()) -> ok.
run_job(Key, #{<<"node">> := Node}, _Info) ->
    {?MODULE, binary_to_existing_atom(Node)} ! {ran, Key},
    ok.
