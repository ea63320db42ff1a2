%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Writes a raw packet to the port of a channel, for OTP's suite.
%%%
%%% The suite of OTP 27 calls `prim_inet:send/2' for every port, and only the inet driver understands
%%% what that writes. `tools/conformance.sh' redirects this one call here.
-module(conformance_port).

-export([send/2]).

-spec send(port(), iodata()) -> ok | {error, term()}.
send(Port, Packet) ->
    case erlang:port_info(Port, name) of
        {name, "barrel_p2p"} -> command(Port, Packet);
        _ -> prim_inet:send(Port, Packet)
    end.

%% The suite expects the writer of a busy port to be `waiting', so another process gets suspended.
command(Port, Packet) ->
    {Writer, Monitor} = spawn_monitor(fun() -> port_command(Port, Packet) end),
    receive
        {'DOWN', Monitor, process, Writer, normal} -> ok;
        {'DOWN', Monitor, process, Writer, _} -> {error, closed}
    end.
