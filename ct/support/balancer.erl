%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A load balancer at 198.51.100.2:9100 on the {@link netns} machine `balancer': haproxy with
%%% the configuration of the manual, or address translation of UDP. Backend N is at 10.91.0.N.
%%%
%%% The process that starts a balancer must make all other calls.
-module(balancer).

-include_lib("common_test/include/ct.hrl").

%% API
-export([has_haproxy/0, start/3, set_backends/3, restart/2]).

-export_type([kind/0, balancer/0]).

-type kind() :: {haproxy, roundrobin | source} | udp.
-opaque balancer() :: {haproxy, port(), Command :: [string()]} | {udp, netns:machines()}.
-type backends() :: [1..6].

-define(WAIT_MS, 30000).

-spec has_haproxy() -> boolean().
has_haproxy() ->
    os:find_executable("haproxy", os:getenv("PATH") ++ ":/usr/sbin") =/= false.

%% @doc Starts a balancer that lasts as long as the case. `Backends' are those that run.
-spec start(Config :: list(), kind(), backends()) -> balancer().
start(Config, udp, Backends) ->
    Balancer = {udp, ?config(machines, Config)},
    ok = set_backends(Balancer, [], Backends),
    Balancer;
start(Config, {haproxy, Algorithm}, Backends) ->
    #{balancer := Namespace} = Machines = ?config(machines, Config),
    ok = netns:rules(Machines, balancer,
        "table ip no_udp { chain arriving { type filter hook input priority 0; "
        "meta l4proto udp drop; }; }"),
    File = filename:join(cluster:dir(?config(cluster, Config)), "haproxy.cfg"),
    ok = file:write_file(File, configuration(Algorithm)),
    Haproxy = [test_os:executable("haproxy"), "-db", "-f", File],
    start_haproxy([test_os:executable("ip"), "netns", "exec", Namespace | Haproxy], Backends).

%% @doc Returns when the balancer passes new connections to the backends `After'.
-spec set_backends(balancer(), Before :: backends(), After :: backends()) -> ok.
set_backends({haproxy, Port, _}, Before, After) ->
    Up = [lists:concat(["/app", N, " is UP"]) || N <- After -- Before],
    Down = [lists:concat(["/app", N, " is DOWN"]) || N <- Before -- After],
    await_lines(Port, Up ++ Down);
set_backends({udp, Machines}, _Before, After) ->
    Targets = [lists:concat([I - 1, " : 10.91.0.", N]) || {I, N} <- lists:enumerate(After)],
    netns:rules(Machines, balancer, lists:concat([
        "add table ip spread; ",
        "add chain ip spread arriving { type nat hook prerouting priority -100; }; ",
        "flush chain ip spread arriving; ",
        "add rule ip spread arriving ip daddr 198.51.100.2 udp dport 9100 ",
        "dnat to numgen inc mod ", length(After), " map { ", string:join(Targets, ", "), " }"
    ])).

%% @doc Kills haproxy, which ends all its connections, and starts it again.
-spec restart(balancer(), backends()) -> balancer().
restart({haproxy, Port, Command}, Backends) ->
    true = port_command(Port, "\n"),
    receive
        {Port, {exit_status, _}} -> start_haproxy(Command, Backends)
    after ?WAIT_MS -> error(haproxy_still_runs)
    end.

configuration(Algorithm) ->
    {ok, Page} = file:read_file(filename:join(test_os:source_root(), "docs/how-to/relay.md")),
    {match, [Text]} = re:run(Page, "```haproxy\n([^`]*)```", [{capture, all_but_first, list}]),
    string:replace(Text, "roundrobin", atom_to_list(Algorithm)).

%% The shell kills haproxy when it reads a line, or when the owner of the port exits. At first
%% haproxy takes all backends for running.
start_haproxy(Command, Backends) ->
    Arguments = ["-c", "\"$@\" & read -r line; kill -9 $!; wait", "sh" | Command],
    Options = [{args, Arguments}, {line, 1000}, exit_status, stderr_to_stdout],
    Balancer = {haproxy, open_port({spawn_executable, "/bin/sh"}, Options), Command},
    ok = set_backends(Balancer, lists:seq(1, 6), Backends),
    Balancer.

await_lines(_Port, []) ->
    ok;
await_lines(Port, Texts) ->
    receive
        {Port, {data, {_, Line}}} ->
            ct:log("haproxy: ~ts", [Line]),
            await_lines(Port, [Text || Text <- Texts, string:find(Line, Text) =:= nomatch])
    after ?WAIT_MS -> error({not_logged_by_haproxy, Texts})
    end.
