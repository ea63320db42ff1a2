%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reads the resource usage of OS processes, and facts about the machine, from Linux's /proc.
-module(barrel_p2p_bench_usage).

-export([cpu_micros/1, cpu_nanos/1, private_kib/1, packets/1, ip_bytes/1, udp_drops/1]).
-export([peak_kib/1, written_bytes/1]).
-export([allowed_processors/0, processor/0, kernel/0, load/0]).
%% Internal, exported for tests
-export([stat_micros/1, status_kib/1, status_processors/1]).

-define(ETHERNET_HEADER, 14).

%% @doc Processor time of these processes so far, user and system, with their threads. Linux counts
%% in hundredths of a second here.
-spec cpu_micros([OsPid :: string()]) -> non_neg_integer() | unknown.
cpu_micros(OsPids) ->
    sum([micros_of(OsPid) || OsPid <- OsPids]).

micros_of(OsPid) ->
    case file:read_file(proc(OsPid, "stat")) of
        {ok, Stat} -> stat_micros(Stat);
        {error, _} -> unknown
    end.

%% @private
-spec stat_micros(binary()) -> non_neg_integer().
stat_micros(Stat) ->
    %% the second field is a name in parentheses, which may contain any character
    [_, Rest] = string:split(Stat, ")", trailing),
    [User, System] = lists:sublist(string:lexemes(Rest, " "), 12, 2),
    10000 * (binary_to_integer(User) + binary_to_integer(System)).

%% @doc Processor time from the kernel's scheduler, precise enough for idle processes. It excludes
%% threads that have ended.
-spec cpu_nanos([OsPid :: string()]) -> non_neg_integer() | unknown.
cpu_nanos(OsPids) ->
    sum([
        nanos_of(File)
     || OsPid <- OsPids, File <- filelib:wildcard(proc(OsPid, "task/*/schedstat"))
    ]).

nanos_of(File) ->
    case file:read_file(File) of
        {ok, Text} -> binary_to_integer(hd(binary:split(Text, <<" ">>)));
        {error, _} -> 0
    end.

sum([]) ->
    unknown;
sum(Values) ->
    case lists:member(unknown, Values) of
        true -> unknown;
        false -> lists:sum(Values)
    end.

%% @doc The resident anonymous memory of a process.
-spec private_kib(OsPid :: string()) -> pos_integer() | unknown.
private_kib(OsPid) ->
    case file:read_file(proc(OsPid, "status")) of
        {ok, Status} -> status_kib(Status);
        {error, _} -> unknown
    end.

%% @private
-spec status_kib(binary()) -> pos_integer() | unknown.
status_kib(Status) ->
    case re:run(Status, "^RssAnon:\\s+(\\d+) kB", [multiline, {capture, [1], binary}]) of
        {match, [KiB]} -> binary_to_integer(KiB);
        nomatch -> unknown
    end.

%% @doc The most resident memory that a process has had.
-spec peak_kib(OsPid :: string()) -> non_neg_integer().
peak_kib(OsPid) ->
    read_field(OsPid, "status", "VmHWM").

%% @doc The bytes that a process has written to disks.
-spec written_bytes(OsPid :: string()) -> non_neg_integer().
written_bytes(OsPid) ->
    read_field(OsPid, "io", "write_bytes").

read_field(OsPid, File, Field) ->
    {ok, Text} = file:read_file(proc(OsPid, File)),
    {match, [Number]} = re:run(Text, ["^", Field, ":\\s+(\\d+)"], [multiline, {capture, [1], binary}]),
    binary_to_integer(Number).

%% @doc The packets that have passed `eth0' in the namespace of a process, in both directions. A batch that the
%% kernel has not segmented counts once.
-spec packets(OsPid :: string()) -> non_neg_integer().
packets(OsPid) ->
    {Packets, _Bytes} = read_interface(OsPid),
    Packets.

%% @doc The bytes of those packets, from their IP headers on.
-spec ip_bytes(OsPid :: string()) -> integer().
ip_bytes(OsPid) ->
    {Packets, Bytes} = read_interface(OsPid),
    Bytes - ?ETHERNET_HEADER * Packets.

read_interface(OsPid) ->
    {ok, Text} = file:read_file(proc(OsPid, "net/dev")),
    [_, Line] = string:split(Text, "eth0:"),
    Fields = lists:sublist(string:lexemes(Line, " \n"), 10),
    [BytesIn, PacketsIn, _, _, _, _, _, _, BytesOut, PacketsOut] = [binary_to_integer(F) || F <- Fields],
    {PacketsIn + PacketsOut, BytesIn + BytesOut}.

%% @doc The IPv4 datagrams that full sockets have dropped in the namespace of a process. Datagrams
%% that the kernel had joined count as one.
-spec udp_drops(OsPid :: string()) -> non_neg_integer().
udp_drops(OsPid) ->
    {ok, Text} = file:read_file(proc(OsPid, "net/snmp")),
    Lines = string:lexemes(Text, "\n"),
    [Names, Values] = [string:lexemes(Line, " ") || <<"Udp: ", Line/binary>> <- Lines],
    {_, Drops} = lists:keyfind(<<"RcvbufErrors">>, 1, lists:zip(Names, Values)),
    binary_to_integer(Drops).

%% @doc The numbers of the processors on which this node may run.
-spec allowed_processors() -> [non_neg_integer()].
allowed_processors() ->
    {ok, Status} = file:read_file(proc("self", "status")),
    status_processors(Status).

%% @private
-spec status_processors(binary()) -> [non_neg_integer()].
status_processors(Status) ->
    {match, [Hex]} = re:run(Status, "^Cpus_allowed:\\s+(\\S+)", [multiline, {capture, [1], list}]),
    Mask = list_to_integer([Digit || Digit <- Hex, Digit =/= $,], 16),
    [N || N <- lists:seq(0, 4 * length(Hex)), (Mask bsr N) band 1 =:= 1].

proc(OsPid, File) ->
    filename:join(["/proc", OsPid, File]).

-spec processor() -> string().
processor() ->
    case file:read_file("/proc/cpuinfo") of
        {ok, Text} ->
            case re:run(Text, "^model name\\s*: (.*)$", [multiline, {capture, [1], list}]) of
                {match, [Name]} -> Name;
                nomatch -> "unknown"
            end;
        {error, _} ->
            "unknown"
    end.

-spec kernel() -> string().
kernel() ->
    string:trim(os:cmd("uname -srm")).

-spec load() -> string().
load() ->
    case file:read_file("/proc/loadavg") of
        {ok, Text} -> binary_to_list(hd(binary:split(Text, <<" ">>)));
        {error, _} -> "unknown"
    end.
