%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The options that {@link barrel_p2p_singleton} and {@link barrel_p2p_shard_children} share.
-module(barrel_p2p_child_options).

%% API
-export([parse/1, check_others/3, shutdown_ms/1, stop_ms/1, is_normal_exit/1]).

-export_type([spec/0, error/0]).

%% The first four keys have the meaning of those in a child specification.
-type spec() :: #{
    start := {module(), atom(), [term()]},
    restart := permanent | transient,
    shutdown := brutal_kill | timeout(),
    type := worker | supervisor,
    backoff := {MinMs :: pos_integer(), MaxMs :: pos_integer()},
    on_failure := retry | exit,
    start_timeout := timeout(),
    %% Not for applications. A voluntary move waits for this function. Its process lives until the
    %% child has stopped or the move is called off.
    prepare_move => fun((Child :: pid()) -> ok),
    %% Not for applications, see {@link barrel_p2p_child}.
    cooperative => true
}.
-type error() :: {invalid_option, term()} | {missing_option, start}.

-define(KEYS, [start, restart, shutdown, type, backoff, on_failure, start_timeout, prepare_move, cooperative]).
-define(MAX_MS, (1 bsl 32 - 1)).

%% @doc Takes the keys of {@type spec()} from a map or a keyword list, and returns the other options too.
-spec parse(term()) -> {ok, spec(), Others :: map()} | {error, error()}.
parse(Options) when length(Options) >= 0 ->
    case [Option || Option <- Options, not (is_tuple(Option) andalso tuple_size(Option) =:= 2)] of
        [] -> parse(barrel_p2p_options:to_map(Options));
        [Invalid | _] -> {error, {invalid_option, Invalid}}
    end;
parse(#{start := _} = Options) ->
    Defaults = #{
        restart => permanent,
        shutdown => default_shutdown(Options),
        type => worker,
        backoff => {100, 30000},
        on_failure => retry,
        start_timeout => infinity
    },
    Spec = maps:merge(Defaults, maps:with(?KEYS, Options)),
    case barrel_p2p_options:check({"start_link", ?KEYS}, fun is_option/1, Spec) of
        ok -> {ok, Spec, maps:without(?KEYS, Options)};
        {error, _} = Error -> Error
    end;
parse(Options) when is_map(Options) ->
    {error, {missing_option, start}};
parse(Options) ->
    {error, {invalid_option, Options}}.

%% @doc Checks those other options. An unknown key may also be a misspelt one of {@type spec()}.
-spec check_others(barrel_p2p_options:subject(), IsValid :: fun(({atom(), term()}) -> boolean()), map()) ->
    ok | {error, {invalid_option, term()}}.
check_others({Function, Keys}, IsValid, Others) ->
    barrel_p2p_options:check({Function, Keys ++ ?KEYS}, IsValid, Others).

default_shutdown(#{type := supervisor}) -> infinity;
default_shutdown(#{}) -> 5000.

is_option({start, {Module, Function, Arguments}}) when is_atom(Module), is_atom(Function), length(Arguments) >= 0 -> true;
is_option({restart, Restart}) -> Restart =:= permanent orelse Restart =:= transient;
is_option({shutdown, Ms}) when is_integer(Ms) -> Ms >= 0 andalso Ms =< ?MAX_MS;
is_option({shutdown, Shutdown}) -> Shutdown =:= brutal_kill orelse Shutdown =:= infinity;
is_option({type, Type}) -> Type =:= worker orelse Type =:= supervisor;
is_option({backoff, {Min, Max}}) when is_integer(Min), is_integer(Max) -> 0 < Min andalso Min =< Max andalso Max =< ?MAX_MS;
is_option({on_failure, OnFailure}) -> OnFailure =:= retry orelse OnFailure =:= exit;
is_option({start_timeout, Ms}) when is_integer(Ms) -> Ms > 0 andalso Ms =< ?MAX_MS;
is_option({start_timeout, Timeout}) -> Timeout =:= infinity;
is_option({prepare_move, Prepare}) -> is_function(Prepare, 1);
is_option({cooperative, true}) -> true;
is_option(_) -> false.

%% @doc Returns `shutdown' as a time.
-spec shutdown_ms(spec()) -> timeout().
shutdown_ms(#{shutdown := brutal_kill}) -> 0;
shutdown_ms(#{shutdown := Ms}) -> Ms.

%% @doc Returns the longest time of a forced stop: `shutdown' for the admitted calls, and again for the child.
-spec stop_ms(spec()) -> timeout().
stop_ms(#{shutdown := infinity}) -> infinity;
stop_ms(Spec) -> min(2 * shutdown_ms(Spec), ?MAX_MS).

%% @doc Whether a `transient' child needs no restart after this reason.
-spec is_normal_exit(Reason :: term()) -> boolean().
is_normal_exit(normal) -> true;
is_normal_exit(shutdown) -> true;
is_normal_exit({shutdown, _}) -> true;
is_normal_exit(_) -> false.
