%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The directory for the Raft groups of a node without a name. Like the maps of such a node, it
%%% lasts as long as the application.
%%%
%%% `mix test' halts the VM without a stop of the applications. So a shell removes the directory when
%%% its input ends.
-module(barrel_p2p_raft_temporary).

%% API
-export([dir/0]).

-define(REMOVE, "PATH=/usr/bin:/bin:$PATH; trap '' INT TERM HUP; read -r _; exec rm -rf -- \"$1\"").

%% @doc Returns the name of the directory, which the caller creates.
-spec dir() -> binary().
dir() ->
    Unique = erlang:md5(term_to_binary({os:getpid(), os:system_time(), rand:bytes(8)})),
    New = filename:join(find_parent(), <<"barrel_p2p-raft-", (binary:encode_hex(Unique))/binary>>),
    case barrel_p2p_rows:put_new(?MODULE, dir, New) of
        New ->
            _ = spawn(fun() -> remove_after(whereis(barrel_p2p_vm:supervisor()), New) end),
            New;
        Existing ->
            Existing
    end.

find_parent() ->
    case os:getenv("TMPDIR") of
        [$/ | _] = Dir -> Dir;
        _ -> "/tmp"
    end.

remove_after(Supervisor, Dir) ->
    %% the application of the caller would kill this process when it stops
    true = group_leader(whereis(init), self()),
    Monitor = monitor(process, Supervisor),
    Port = open_port({spawn_executable, "/bin/sh"}, [{args, ["-c", ?REMOVE, "sh", Dir]}]),
    receive
        {'DOWN', Monitor, process, _, _} -> port_close(Port)
    end.
