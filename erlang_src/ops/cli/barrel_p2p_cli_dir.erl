%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The working directory of the tool. Part of the escript.
%%%
%%% OTP loads modules from the working directory, also while it boots. So the scripts boot the VM in a
%%% directory of the installation, and pass that of their caller in a variable. The variable stays set
%%% if the VM cannot enter that directory, as with `sudo -u' in the home of another user.
-module(barrel_p2p_cli_dir).

%% API
-export([enter/0, resolve/1]).

-define(VARIABLE, "BARREL_P2P_CALLER_DIR").
-define(TOKEN_FILE, "BARREL_P2P_TOKEN_FILE").

%% @doc Removes the working directory from the code path, and enters the directory of the caller.
-spec enter() -> ok.
enter() ->
    _ = code:del_path("."),
    case os:getenv(?VARIABLE) of
        false -> ok;
        Dir -> finish_entry(file:set_cwd(Dir))
    end.

%% @doc Returns a path that means in this VM what `Path' means to the caller.
-spec resolve(Path :: string()) -> string().
resolve(Path) ->
    case os:getenv(?VARIABLE) of
        false -> Path;
        Dir -> filename:absname(Path, Dir)
    end.

finish_entry(ok) ->
    true = os:unsetenv(?VARIABLE),
    ok;
finish_entry({error, _}) ->
    case os:getenv(?TOKEN_FILE, "") of
        "" -> true;
        File -> true = os:putenv(?TOKEN_FILE, resolve(File))
    end,
    ok.
