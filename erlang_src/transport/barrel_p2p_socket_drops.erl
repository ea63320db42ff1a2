%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reads from `/proc' how many datagrams Linux has dropped at a UDP socket. It runs in the calling process.
-module(barrel_p2p_socket_drops).

%% API
-export([count/1]).

%% @doc Returns the count of the socket that is bound to this address. Datagrams that the kernel had joined count as one.
-spec count({inet:ip_address(), inet:port_number()}) -> {ok, non_neg_integer()} | unknown.
count({Ip, Port}) ->
    {File, Bytes} = table_and_bytes(Ip),
    %% The table prints an address as words of 32 bits in the byte order of the machine.
    Local = iolist_to_binary([[io_lib:format("~8.16.0B", [Word]) || <<Word:32/native>> <= Bytes], io_lib:format(":~4.16.0B", [Port])]),
    case prim_file:read_file(File) of
        {ok, Table} -> find_count(Local, binary:split(Table, <<"\n">>, [global]));
        {error, _} -> unknown
    end.

table_and_bytes({A, B, C, D}) -> {"/proc/self/net/udp", <<A, B, C, D>>};
table_and_bytes(Ip) -> {"/proc/self/net/udp6", <<<<Part:16>> || Part <- tuple_to_list(Ip)>>}.

find_count(_Local, []) ->
    unknown;
find_count(Local, [Line | Lines]) ->
    case binary:split(Line, <<" ">>, [global, trim_all]) of
        [_Slot, Local, _Remote, _State, _Queues, _Timer, _Retransmits, _Uid, _Timeout, _Inode, _Refs, _Pointer, Drops | _] ->
            {ok, binary_to_integer(Drops)};
        _ ->
            find_count(Local, Lines)
    end.
