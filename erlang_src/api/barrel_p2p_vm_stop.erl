%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Notifies {@link barrel_p2p_departure} that the VM is going to stop. The applications that use this
%%% library stop before it, and may take longer than the platform waits.
%%%
%%% <ul>
%%% <li>The kernel parameter `shutdown_func' runs in the application controller before the first
%%% application stops. That follows `init:stop/0', OTP's handler of SIGTERM, and the exit of a permanent
%%% application. A function that was set before is called too.</li>
%%% <li>A debug function of `erl_signal_server' sees SIGTERM before all handlers. A handler of this
%%% library would run after those of the application, which may block to delay the stop.</li>
%%% </ul>
%%%
%%% Both stay when the application stops, and then do nothing. Their processes may be waiting for
%%% that stop, and could not answer a request to remove them.
-module(barrel_p2p_vm_stop).

%% API
-export([install_hooks/0]).
%% Internal
-export([handle_shutdown/1, handle_signal/3]).

-define(SHUTDOWN_FUNC, {?MODULE, handle_shutdown}).
%% The value of `shutdown_func' that this module has replaced.
-define(REPLACED, {?MODULE, shutdown_func}).

%% @doc Installs what is missing. A release upgrade resets the kernel parameters, and needs a further
%% call. The caller must not be the application controller.
-spec install_hooks() -> ok.
install_hooks() ->
    ok = set_shutdown_func(),
    watch_signals().

%%%===================================================================
%%% Internal
%%%===================================================================

set_shutdown_func() ->
    case application:get_env(kernel, shutdown_func, undefined) of
        ?SHUTDOWN_FUNC ->
            ok;
        Replaced ->
            ok = persistent_term:put(?REPLACED, Replaced),
            application:set_env(kernel, shutdown_func, ?SHUTDOWN_FUNC, [{timeout, infinity}])
    end.

watch_signals() ->
    try
        sys:install(erl_signal_server, {?MODULE, fun ?MODULE:handle_signal/3, watching})
    catch
        %% the VM has no such server, or a handler is at work and the request is answered later
        exit:{_, {sys, install, _}} -> ok
    end.

%% @private Runs in the application controller, and must not wait.
-spec handle_shutdown(Reason :: term()) -> term().
handle_shutdown(Reason) ->
    ok = barrel_p2p_departure:begin_stop(begun),
    Replaced = persistent_term:get(?REPLACED, undefined),
    %% that function may in turn call the one that it has replaced, which is this one
    _ = persistent_term:erase(?REPLACED),
    case Replaced of
        {Module, Function} -> Module:Function(Reason);
        _ -> ok
    end.

%% @private Runs in `erl_signal_server', and must not wait.
-spec handle_signal(watching, sys:system_event(), ServerName :: term()) -> watching.
handle_signal(watching, {in, {notify, sigterm}}, _ServerName) ->
    ok = barrel_p2p_departure:begin_stop(signalled),
    watching;
handle_signal(watching, _Event, _ServerName) ->
    watching.
