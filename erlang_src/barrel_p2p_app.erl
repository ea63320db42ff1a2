%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The application callback module.
%%%
%%% <ul>
%%% <li>With this library's carrier, the endpoint is open before the application starts. The application applies the
%%% settings made since then, and leaves the endpoint open when it stops.</li>
%%% <li>With another carrier, the application opens the endpoint under the node's name and closes it when it stops.</li>
%%% <li>Without a node name, no endpoint is opened until the node gets one ({@link barrel_p2p_naming}).</li>
%%% </ul>
%%%
%%% The start fails if the native library is missing or is the C stub, the configuration is invalid, a security setting
%%% cannot be applied, the data is of another cluster or of a later format, or this carrier was requested but is
%%% not in use.
-module(barrel_p2p_app).
-behaviour(application).

%% application
-export([start/2, prep_stop/1, stop/1, config_change/3]).

%% How long the start waits for the gossip node, the admin socket and the files of configured maps. A full map of a
%% million entries takes about 20 seconds, and service managers allow 90 seconds for a start.
-define(START_MS, 60000).
%% How long the stop waits for sleeping channels. The VM may stop next, which drops their backlogs.
-define(WAKE_MS, 3000).

-type state() :: #{started := boolean()}.

-spec start(application:start_type(), term()) -> {ok, pid(), state()} | {error, term()}.
start(_Type, _Args) ->
    ok = barrel_p2p_vm:mark_application_start(),
    Steps = [
        {native, fun barrel_p2p_native:ensure_loaded/0},
        {invalid_configuration, fun barrel_p2p_config:load/0},
        {settings, fun barrel_p2p_settings:apply/0},
        {check, fun barrel_p2p_check:run/0}
    ],
    case first_error(Steps) of
        none ->
            start_processes();
        {native, Reason} ->
            refuse({native, Reason}, barrel_p2p_native:format_error(Reason));
        {invalid_configuration, Report} ->
            refuse({invalid_configuration, Report}, barrel_p2p_config:format_error(Report));
        {settings, Reason} ->
            refuse({settings, Reason}, barrel_p2p_endpoint_report:format_error(Reason));
        {check, Reason} ->
            %% The finding is already logged.
            flush_log(),
            {error, Reason}
    end.

%% Leaves the cluster while the processes still run, so that other members do not have to detect a failure.
%% Work is handed over and leaders are revoked first, because their successors begin when this node has left.
-spec prep_stop(state()) -> state().
prep_stop(State) ->
    ok = barrel_p2p_departure:prepare_stop(),
    ok = barrel_p2p_sup:stop_coordination(),
    _ = barrel_p2p_join:leave(),
    Deadline = barrel_p2p_time:deadline(?WAKE_MS),
    ok = barrel_p2p_dist_ctrl:await_awake(?WAKE_MS),
    ok = barrel_p2p_dist_closer:await_backlogs(barrel_p2p_time:time_left(Deadline)),
    State.

-spec stop(state()) -> ok.
stop(State) ->
    ok = barrel_p2p_naming:close_endpoint(),
    stop_processes(State).

-spec config_change(Changed :: list(), New :: list(), Removed :: [atom()]) -> ok.
config_change(_Changed, _New, Removed) ->
    %% this runs in the application controller, which the hooks must call
    _ = barrel_p2p_spawn:unlinked(fun barrel_p2p_vm_stop:install_hooks/0),
    barrel_p2p_safeguard:upgraded(Removed).

%%%===================================================================
%%% Internal
%%%===================================================================

first_error([]) ->
    none;
first_error([{Name, Step} | Steps]) ->
    case Step() of
        {error, Reason} -> {Name, Reason};
        _ -> first_error(Steps)
    end.

refuse(Reason, Text) ->
    barrel_p2p_log:report(error, "the application does not start", #{
        reason => barrel_p2p_text:joined(Text)
    }),
    flush_log(),
    {error, Reason}.

%% A failed start halts most releases, which loses unwritten log entries. Output to a terminal cannot be flushed, so the
%% error reason must be informative by itself.
flush_log() ->
    _ = [logger_std_h:filesync(Id) || #{id := Id, module := logger_std_h} <- logger:get_handler_config()],
    ok.

start_processes() ->
    State = #{started => start_dist_sup()},
    case open_endpoint() of
        ok ->
            ok = barrel_p2p_settings:record_start_values(),
            case start_supervisor() of
                {ok, Pid} ->
                    ok = barrel_p2p_vm_stop:install_hooks(),
                    barrel_p2p_endpoint_report:opened(notice),
                    ok = await_started(barrel_p2p_time:deadline(?START_MS)),
                    ok = barrel_p2p_node_dir:record_origin(),
                    ok = barrel_p2p_unused_data:report(),
                    {ok, Pid, State};
                Error -> undo(State, Error)
            end;
        {error, _} = Error ->
            undo(State, Error)
    end.

%% These processes finish their start after `init/1'. Until then, joins and the command-line tool fail.
await_started(Deadline) ->
    Servers =
        case barrel_p2p_endpoint:name(undefined) of
            undefined -> [barrel_p2p_admin];
            _Member -> [barrel_p2p_admin, barrel_p2p_gossip]
        end,
    lists:foreach(fun(Server) -> await_reply(Server, Deadline) end, Servers),
    barrel_p2p_map_sup:await_files(barrel_p2p_time:time_left(Deadline)).

%% Any reply will do. A crash is left to the supervisor.
await_reply(Server, Deadline) ->
    Request = gen_server:send_request(Server, started),
    gen_server:receive_response(Request, barrel_p2p_time:time_left(Deadline)).

open_endpoint() ->
    case barrel_p2p_naming:open_endpoint() of
        ok -> check_format();
        {error, _} = Error -> Error
    end.

%% The directory may have been configured after the endpoint has opened.
check_format() ->
    case barrel_p2p_data_format:check(barrel_p2p_map_internal:store_dir()) of
        ok -> use_disk();
        {error, {_Code, Text} = Reason} -> refuse({data_format, Reason}, Text)
    end.

use_disk() ->
    case barrel_p2p_token_disk:use() of
        ok -> ok;
        {error, {_Code, Text} = Reason} -> refuse({token, Reason}, Text)
    end.

%% Other nodes may pin the key from now on, so it must be on disk first.
start_supervisor() ->
    case barrel_p2p_key_writer:write_key_at_start() of
        ok ->
            barrel_p2p_sup:start_link();
        {error, {_, Text} = Reason} when is_binary(Text) ->
            refuse({identity, Reason}, ["the key of this node cannot be written: ", Text]);
        {error, Reason} ->
            refuse({identity, Reason}, io_lib:format("the key of this node cannot be written: ~0tp", [Reason]))
    end.

undo(State, {error, Reason}) ->
    ok = stop(State),
    {error, Reason};
undo(State, ignore) ->
    undo(State, {error, ignore}).

%% Starts barrel_p2p_dist_sup under kernel_safe_sup, and returns whether this call started it. It is temporary, so that
%% its failure does not halt a node that uses another carrier.
start_dist_sup() ->
    Spec = (barrel_p2p_dist_sup:childspec())#{restart => temporary},
    case supervisor:start_child(kernel_safe_sup, Spec) of
        {ok, Pid} when is_pid(Pid) -> true;
        %% It already runs, under net_sup or from an earlier start.
        {ok, undefined} -> false;
        {error, {already_started, _}} -> false
    end.

%% The distribution may have been started since, and then depends on barrel_p2p_dist_sup.
stop_processes(#{started := true}) ->
    case barrel_p2p_dist:is_active() of
        true ->
            ok;
        false ->
            _ = supervisor:terminate_child(kernel_safe_sup, barrel_p2p_dist_sup),
            ok
    end;
stop_processes(#{started := false}) ->
    ok.
