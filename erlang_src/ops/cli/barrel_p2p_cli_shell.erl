%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Starts `erl -remsh' with the settings for this cluster. Part of the escript.
%%%
%%% Other users can read a process's arguments and, on some systems, its environment. The cookie and the secret
%%% are therefore passed in files: `.erlang.cookie' and a configuration file. Both are in a private temporary
%%% home directory that is removed afterwards. A shell with a token inherits its variable, and needs no file.
%%% Without the variable it gets the token from the local node ({@link barrel_p2p_token_local}).
-module(barrel_p2p_cli_shell).

-include_lib("kernel/include/net_address.hrl").

%% API
-export([run/2]).

%% Disables terminal signals, so that Ctrl-C goes to the remote shell and does not kill the tool.
-define(SCRIPT,
    "[ -t 0 ] || { echo 'barrel_p2p: remsh needs a terminal; rpc does not' >&2; exit 2; }; "
    %% with such a terminal, OTP 25 ignores -remsh and opens a local shell
    "[ \"${TERM:-dumb}\" != dumb ] || export TERM=vt100; "
    %% if the terminal is closed, only this trap can remove the secrets
    "trap 'rm -rf -- \"$BARREL_P2P_SHELL\"' EXIT; trap 'exit 129' HUP; trap 'exit 143' TERM; "
    "saved=$(stty -g); stty -isig; \"$@\"; code=$?; stty \"$saved\"; exit $code"
).

%% @doc Runs the shell and returns its exit code.
-spec run(map(), barrel_p2p_cli:options()) -> {ok, ExitCode :: non_neg_integer()}.
run(Target, #{via := Via} = Options) ->
    Through = with_own_ebin(Target#{flags => ["-barrel_p2p", "via", lists:flatten(io_lib:format("~0tp", [Via]))]}),
    case barrel_p2p_cli_client:has_token() andalso is_map_key(token, Target) of
        true -> run_with_token(Through, own_token_file());
        false -> run_with_cookie(Through, Options)
    end;
run(#{token := Token} = Target, Options) ->
    case {barrel_p2p_cli_client:has_token(), Token} of
        {true, _} -> run_with_token(Target, own_token_file());
        {false, #{source := {file, File}}} -> run_with_token(Target, [{"BARREL_P2P_TOKEN_FILE", unicode:characters_to_list(File)}]);
        {false, #{accept_without_token := true}} -> run_with_cookie(Target, Options);
        {false, _} -> run_with_token(Target, [{"RELEASE_NODE", maps:get(node, Options)}])
    end;
run(Target, Options) ->
    run_with_cookie(Target, Options).

%% The shell has another working directory.
own_token_file() ->
    case os:getenv("BARREL_P2P_TOKEN_FILE", "") of
        "" -> [];
        File -> [{"BARREL_P2P_TOKEN_FILE", filename:absname(File)}]
    end.

run_with_token(#{node := Node, environment := Environment} = Target, Variables) ->
    {discovery_backends, [{Static, #{nodes := Announced}}]} = lists:keyfind(discovery_backends, 1, Environment),
    %% A tool that is a client knows an address that works from here.
    Known = [
        {Node, Address}
     || lists:member(Node, nodes(connected)), {ok, #net_address{address = Address}} <- [net_kernel:node_info(Node, address)]
    ],
    Backends = lists:flatten(io_lib:format("~0tp", [[{Static, #{nodes => lists:uniq(Known ++ Announced)}}]])),
    start(with_own_ebin(Target), ["-nocookie", "-barrel_p2p", "discovery_backends", Backends], [{"BARREL_P2P_SHELL", false} | Variables]).

%% A node on another machine may have its modules in another place.
with_own_ebin(Target) ->
    maps:merge(Target, maps:from_list([{ebin, filename:dirname(Beam)} || [_ | _] = Beam <- [code:which(barrel_p2p_dist)]])).

run_with_cookie(#{cookie := Cookie, environment := Environment} = Target, #{key_dir := KeyDir}) ->
    Home = barrel_p2p_admin_socket:private_dir(),
    try
        ok = write(filename:join(Home, ".erlang.cookie"), Cookie),
        Configuration = [{Key, Value} || {Key, Value} <- [{auth_key_dir, KeyDir} | Environment], Value =/= undefined],
        ok = write(filename:join(Home, "shell.config"), io_lib:format("~tp.~n", [[{barrel_p2p, Configuration}]])),
        Homes = [{Name, unicode:characters_to_list(Home)} || Name <- ["HOME", "BARREL_P2P_SHELL"]],
        start(Target, ["-config", filename:join(Home, "shell")], [{"BARREL_P2P_TOKEN", false}, {"BARREL_P2P_TOKEN_FILE", false} | Homes])
    after
        file:del_dir_r(Home)
    end.

%% OTP accepts a cookie file only if other users cannot read it.
write(File, Text) ->
    barrel_p2p_private:write_file(File, unicode:characters_to_binary(Text)).

start(Target, Flags, Variables) ->
    %% in a release, erl exists only in BINDIR
    Erl = filename:join(os:getenv("BINDIR"), "erl"),
    Port = open_port({spawn_executable, "/bin/sh"}, [
        {args, ["-c", ?SCRIPT, "sh", Erl | arguments(Target) ++ maps:get(flags, Target, []) ++ Flags]},
        {env, [
            %% a crash dump would contain the cookie
            {"ERL_CRASH_DUMP_SECONDS", "0"}
            %% a second -proto_dist from these variables would make OTP fall back to clear text
            | [{Name, false} || Name <- ["ERL_FLAGS", "ERL_AFLAGS", "ERL_ZFLAGS"]] ++ Variables
        ]},
        %% OTP loads code from the working directory
        {cd, os:getenv("BINDIR")},
        %% the shell inherits the terminal
        nouse_stdio,
        exit_status
    ]),
    receive
        {Port, {exit_status, Code}} -> {ok, Code}
    end.

arguments(#{node := Node, long_names := LongNames, host := Host, ebin := Ebin}) ->
    Name =
        case LongNames of
            true -> "-name";
            false -> "-sname"
        end,
    boot() ++ [Name, <<"undefined@", Host/binary>>, "-remsh", atom_to_list(Node), "-hidden", "-pa", Ebin] ++
        ["-proto_dist", "barrel_p2p", "-epmd_module", "barrel_p2p_epmd", "-start_epmd", "false"] ++
        ["-kernel", "connect_all", "false", "+Q", "1024"].

%% Reuses the boot script of this VM, because a release may have no other.
boot() ->
    Given = fun(Flag) ->
        case init:get_argument(Flag) of
            {ok, Values} -> Values;
            error -> []
        end
    end,
    Boot = lists:last([["no_dot_erlang"] | Given(boot)]),
    lists:append([["-boot" | Boot] | [["-boot_var" | Variable] || Variable <- Given(boot_var)]]).
