%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc What tests, logs and traces learn about the process of a key: its `$callers', its Logger metadata, and
%%% its spans. The functions run in that process, unless they say otherwise.
-module(barrel_p2p_entity_trace).

%% API
-export([list_callers/0, set_callers/1, set_subject/2, span/3]).

-export_type([callers/0]).

%% The process that has sent a request, and its own `$callers'. Empty for a request of the library.
-type callers() :: [pid()].

%% Entities that cast to each other would lengthen the list for ever.
-define(MAX_CALLERS, 32).

%% @doc Returns the callers of a request. Runs in its sender. A test is the last one, so that one stays.
-spec list_callers() -> callers().
list_callers() ->
    case get('$callers') of
        Callers when length(Callers) >= ?MAX_CALLERS -> [self() | tl(Callers)];
        Callers when is_list(Callers) -> [self() | Callers];
        _ -> [self()]
    end.

%% @doc They stay until the next caller, so that a test also owns the messages and wakes that it has caused.
-spec set_callers(callers()) -> ok.
set_callers([]) ->
    ok;
set_callers(Callers) ->
    _ = put('$callers', Callers),
    ok.

%% @doc Names the key in the log entries and spans of this process.
-spec set_subject(barrel_p2p_entity:name(), barrel_p2p_entity:key()) -> ok.
set_subject(Name, Key) ->
    #{entities := ShownName, key := ShownKey} = Shown = barrel_p2p_redact:fields(#{entities => Name, key => Key}),
    %% the crash report of a linked process shows the label
    _ = put('$process_label', {barrel_p2p_entity, ShownName, ShownKey}),
    ok = logger:set_process_metadata(Shown),
    maybe_keep_metadata(erlang:module_loaded(telemetry), Name, Key).

%% The id of a key costs more than a call.
maybe_keep_metadata(true, Name, Key) ->
    _ = put(?MODULE, barrel_p2p_telemetry:redact(#{name => Name, key => Key}, #{})),
    ok;
maybe_keep_metadata(false, _Name, _Key) ->
    ok.

%% @doc Runs a function as the span `[barrel_p2p, entity, Step]'.
-spec span(Step :: atom(), Facts :: map(), fun(() -> Result)) -> Result.
span(Step, Facts, Fun) ->
    Metadata = get(?MODULE),
    case Metadata =/= undefined andalso barrel_p2p_telemetry:is_running() of
        true -> barrel_p2p_span:run([entity, Step], maps:merge(Metadata, Facts), Fun);
        false -> Fun()
    end.
