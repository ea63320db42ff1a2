%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Log entries and error texts about opening the endpoint. The functions run in the calling process.
-module(barrel_p2p_endpoint_report).

%% API
-export([opened/1, open_failed/2, no_port/1, no_driver/0, forget_failure/0, format_error/1, explain/2]).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Logs the name, port, key and directories of the open endpoint, if there is one.
-spec opened(logger:level()) -> ok.
opened(Level) ->
    case barrel_p2p_endpoint_table:lookup(open) of
        undefined ->
            ok;
        #{name := Name, port := Port, key := Key, key_dir := KeyDir, cert_dir := CertDir, key_file := KeyFile} ->
            barrel_p2p_log:report(Level, "the endpoint is open", (maps:from_list([{auth_key_file, KeyFile} || KeyFile =/= undefined]))#{
                name => barrel_p2p_redact:approve(Name),
                port => Port,
                fingerprint => barrel_p2p_nif:fingerprint(Key),
                auth_key_dir => format_dir(KeyDir),
                quic_cert_dir => format_dir(CertDir),
                discovery_dir => barrel_p2p_config:get(discovery_dir)
            })
    end.

%% @doc Logs that a driver port cannot be opened.
-spec no_port(Reason :: term()) -> ok.
no_port(Reason) ->
    barrel_p2p_log:report(error, "a driver port cannot be opened", #{
        cause => Reason, remedy => "raise the limit of ports with +Q, or set dist_controller to process"
    }).

%% @doc Logs that the native library has not added its driver.
-spec no_driver() -> ok.
no_driver() ->
    barrel_p2p_log:report(warning, "channels use the slower process controller, and links stay open during a crash dump", #{
        cause => "the native library has not found the driver interface in this VM",
        remedy => "use a build of Erlang/OTP that exports the functions of erl_driver.h"
    }).

%% @doc Logs a failure to open, unless it repeats the previous failure in this process. A client retries with every
%% connection.
-spec open_failed(barrel_p2p_endpoint:spec(), Reason :: term()) -> ok.
open_failed(Spec, Reason) ->
    case put(reported, {Spec, Reason}) of
        {Spec, Reason} ->
            ok;
        _ ->
            {Text, Remedy} = explain(Spec, Reason),
            barrel_p2p_log:report(error, "the endpoint cannot be opened", #{
                name => barrel_p2p_redact:approve(barrel_p2p_endpoint:node_name(Spec)),
                reason => Text,
                remedy => Remedy
            })
    end.

%% @doc Makes {@link open_failed/2} log the next failure even if it repeats the previous one.
-spec forget_failure() -> ok.
forget_failure() ->
    _ = erase(reported),
    ok.

%% @doc Formats the cause and remedy of an error of {@link barrel_p2p_endpoint:open/1} or
%% {@link barrel_p2p_endpoint:reconfigure/0}.
-spec format_error(term()) -> unicode:chardata().
format_error(Reason) ->
    Spec =
        case barrel_p2p_endpoint_table:lookup(wanted) of
            #{spec := Wanted} -> Wanted;
            undefined -> #{mode => client, host => ""}
        end,
    {Text, Remedy} = explain(Spec, Reason),
    [io_lib:format("~tp", [Text]) || not is_binary(Text)] ++ [Text || is_binary(Text)] ++ ["; ", Remedy].

%% @doc Returns the cause and the remedy of a failure to open. The cause is a binary if the reason contains a text.
-spec explain(barrel_p2p_endpoint:spec(), Reason :: term()) -> {Cause :: term(), Remedy :: unicode:chardata()}.
explain(_Spec, {native, Reason}) ->
    {barrel_p2p_text:joined(barrel_p2p_native:format_error(Reason)), <<"see above">>};
explain(_Spec, {invalid_configuration, Report}) ->
    {barrel_p2p_text:joined(barrel_p2p_config:format_error(Report)), <<"correct these keys">>};
explain(_Spec, {Part, {_Code, Text}}) when Part =:= token; Part =:= node_dir; Part =:= data_format ->
    case string:split(Text, "; ", trailing) of
        [Cause, Remedy] -> {Cause, Remedy};
        [Cause] -> {Cause, <<"see the reason">>}
    end;
explain(Spec, duplicate_name) ->
    File =
        case barrel_p2p_discovery_file:find_file(barrel_p2p_endpoint:node_name(Spec)) of
            {ok, Path} -> <<"; its file is ", Path/binary>>;
            {error, _} -> <<>>
        end,
    {<<"another node of this name runs on this machine">>, <<"stop it or choose another name", File/binary>>};
explain(_Spec, {bind, <<"cannot bind TCP", _/binary>> = Text}) ->
    {Text, <<"configure tcp_port for a free port that this user may have">>};
explain(_Spec, {bind, Text}) when is_binary(Text) ->
    {Text, <<"configure listen_port and listen_ip for a port and an address that this user may have">>};
explain(_Spec, {system, Text}) when is_binary(Text) ->
    {Text, <<"raise the limit of threads (pids.max, TasksMax, ulimit -u) or of open files (ulimit -n)">>};
explain(_Spec, {Code, Text}) when Code =:= no_key_file; Code =:= bad_key_file ->
    {Text, <<"correct the file, or the key auth_key_file">>};
explain(#{mode := member} = Spec, Reason) ->
    #{auth_key_dir := KeyDir, quic_cert_dir := CertDir} = barrel_p2p_settings:read(Spec),
    {text_of(Reason),
        unicode:characters_to_binary(
            io_lib:format("the identity is in ~ts, the certificate in ~ts, both for this user alone", [KeyDir, CertDir])
        )};
explain(_Spec, Reason) ->
    {text_of(Reason), <<"see the reason">>}.

%%%===================================================================
%%% Internal
%%%===================================================================

%% Rust errors contain a text that names the file and the remedy.
text_of({_, Text}) when is_binary(Text) -> Text;
text_of({_Part, {_, Text}}) when is_binary(Text) -> Text;
text_of(Reason) -> Reason.

format_dir(undefined) -> <<"in memory">>;
format_dir(Dir) -> Dir.
