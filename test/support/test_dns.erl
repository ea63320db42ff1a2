%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% A name server for tests. A zone maps `{Name, Type}' to a list of records, to `silence', or to
%%% the error `nxdomain' or `servfail'.
-module(test_dns).

-export([start/2, set_zone/2]).

%% Returns the server, which is not linked to the caller, and its address.
start(Ip, Zone) ->
    Caller = self(),
    Server = spawn(fun() ->
        %% The default buffer holds about 20 queries, and a lookup sends up to 32 at once.
        {ok, Socket} = gen_udp:open(0, [binary, {ip, Ip}, {active, true}, {recbuf, 1 bsl 20}]),
        Caller ! {self(), inet:sockname(Socket)},
        serve(Socket, Zone)
    end),
    receive
        {Server, {ok, Address}} -> {Server, Address}
    end.

set_zone(Server, Zone) ->
    Server ! {zone, Zone},
    ok.

serve(Socket, Zone) ->
    receive
        {zone, New} ->
            serve(Socket, New);
        {udp, Socket, Ip, Port, Packet} ->
            {ok, Query} = inet_dns:decode(Packet),
            [Question] = inet_dns:msg(Query, qdlist),
            Domain = inet_dns:dns_query(Question, domain),
            Type = inet_dns:dns_query(Question, type),
            case maps:get({string:lowercase(Domain), Type}, Zone, []) of
                silence ->
                    ok;
                Data ->
                    Header = inet_dns:make_header(inet_dns:msg(Query, header), [{qr, true}, {ra, true}, {rcode, rcode(Data)}]),
                    Answers = [
                        inet_dns:make_rr([{domain, Domain}, {type, Type}, {class, in}, {ttl, 1}, {data, D}])
                     || is_list(Data), D <- Data
                    ],
                    Reply = inet_dns:make_msg(Query, [{header, Header}, {anlist, Answers}, {arlist, []}]),
                    ok = gen_udp:send(Socket, Ip, Port, inet_dns:encode(Reply))
            end,
            serve(Socket, Zone)
    end.

rcode(servfail) -> 2;
rcode(nxdomain) -> 3;
rcode(_Records) -> 0.
