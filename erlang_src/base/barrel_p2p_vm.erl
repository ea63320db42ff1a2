%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Tells what this VM was started for. The functions run in the caller, and work in early boot.
-module(barrel_p2p_vm).

%% API
-export([is_release/0, is_tool/0, mark_application_start/0, supervisor/0]).

-define(STARTED, {?MODULE, application_started}).

%% @doc Whether the script of a release has started this VM.
-spec is_release() -> boolean().
is_release() ->
    %% The scripts of Mix pass RELEASE_LIB. Unlike their variables, no other VM inherits it.
    code:get_mode() =:= embedded orelse barrel_p2p_flags:has_value(boot_var, "RELEASE_LIB").

%% @doc Whether this VM only serves to reach a node, whose variables and configuration it may share.
%% The commands `rpc' and `upgrade' of releases run in hidden VMs and in escripts. Those count as
%% nodes once they start the application.
-spec is_tool() -> boolean().
is_tool() ->
    IsNode = persistent_term:get(?STARTED, false) orelse
        barrel_p2p_flags:has_value(mode, "embedded"),
    IsCommand = barrel_p2p_flags:is_hidden() orelse is_escript(),
    is_remote_shell() orelse (IsCommand andalso not IsNode).

%% @doc Records that the application is starting.
-spec mark_application_start() -> ok.
mark_application_start() ->
    persistent_term:put(?STARTED, true).

%% @doc Returns the name of the application's top supervisor, which may have stopped, or `undefined'
%% before its first start. It is the listener of this module, and gets no messages.
-spec supervisor() -> atom().
supervisor() ->
    case barrel_p2p_listeners:names(?MODULE) of
        [Name] -> Name;
        [] -> undefined
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

is_remote_shell() ->
    init:get_argument(remsh) =/= error orelse lists:member("--remsh", init:get_plain_arguments()).

%% The programs that an escript starts inherit the variable, but have other arguments.
is_escript() ->
    case init:get_plain_arguments() of
        [Script | _] -> os:getenv("ESCRIPT_NAME") =:= Script;
        [] -> false
    end.
