%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Gives an attempt of a job its Logger metadata and its span. Runs in the process of the attempt.
-module(barrel_p2p_job_trace).

%% API
-export([run/3]).

%% @doc Applies the function of a job. An inline job runs in the process of a test, which gets its metadata back.
-spec run(Queue :: term(), {module(), atom()}, Arguments :: [term(), ...]) -> Returned :: term().
run(Queue, {Module, Function}, [Key, _Payload, #{attempt := Attempt, fence := Fence}] = Arguments) ->
    Facts = #{queue => Queue, key => Key, attempt => Attempt},
    Before = logger:get_process_metadata(),
    ok = logger:update_process_metadata(barrel_p2p_redact:fields(Facts)),
    Apply = fun() -> apply(Module, Function, Arguments) end,
    try
        case barrel_p2p_telemetry:is_running() of
            true -> barrel_p2p_span:run([job], barrel_p2p_telemetry:redact(Facts#{fence => Fence}, #{}), Apply);
            false -> Apply()
        end
    after
        restore_metadata(Before)
    end.

restore_metadata(undefined) -> logger:unset_process_metadata();
restore_metadata(Metadata) -> logger:set_process_metadata(Metadata).
