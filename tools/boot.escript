#!/usr/bin/env escript
%%! -noinput +S 1 +sbwt none +sbwtdcpu none +sbwtdio none
%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Boots two nodes on loopback from a compiled barrel_p2p, joins them and makes a call. Fails unless the library is a
%%% published one, of the installed sources. The nodes write their keys to the working directory.
%%%
%%%   escript tools/boot.escript _build/default/lib/barrel_p2p

%% Under qemu a node boots slowly.
-define(WAIT_MS, 120000).

main([Dir]) ->
    true = filelib:is_regular(filename:join(Dir, "priv/barrel_p2p_nif.NOTICES")),
    [{A, _}, {_, B}] = Nodes = [start(Name, filename:absname(Dir)) || Name <- [boot_a, boot_b]],
    false = peer:call(A, barrel_p2p_native, has_other_sources, []),
    ok = peer:call(A, barrel_p2p, join, [B, #{await => ?WAIT_MS}], infinity),
    B = peer:call(A, erpc, call, [B, erlang, node, []], ?WAIT_MS),
    [peer:stop(Peer) || {Peer, _} <- Nodes],
    io:format("boot: two nodes talk on ~s~n", [erlang:system_info(system_architecture)]).

start(Name, Dir) ->
    {ok, Peer, Node} = peer:start_link(#{
        name => Name,
        host => "127.0.0.1",
        longnames => true,
        connection => standard_io,
        wait_boot => ?WAIT_MS,
        args => [
            "-pa", filename:join(Dir, "ebin"),
            "-args_file", filename:join(Dir, "priv/barrel_p2p.args"),
            "-barrel_p2p", "listen_ip", "{127,0,0,1}", "listen_port", "0"
        ]
    }),
    {ok, _} = peer:call(Peer, application, ensure_all_started, [barrel_p2p], ?WAIT_MS),
    {Peer, Node}.
