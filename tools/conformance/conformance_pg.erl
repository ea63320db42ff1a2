%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Runs OTP's pg_SUITE against barrel_p2p_pg, after conformance_pg.sed has patched a copy of it.
%%%
%%% The suite addresses the process of a scope by the scope's plain name. So each scope gets a proxy with that name,
%%% which passes calls on, stops the scope when it stops, and receives `nodeup' and `nodedown' as pg's process does.
-module(conformance_pg).
-behaviour(gen_server).

%% The run
-export([main/1]).
%% Called by the patched suite
-export([start/1, start_link/1, monitor_scope/1, flush/2, assert_equal/4]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

%% Cases that cannot run, and why.
-define(LEFT_OUT, #{
    exchange => "expects members to leave when a distribution channel closes",
    errors => "expects pg's process to crash on an unknown message",
    dyn_distribution => "forges a message to pg's process",
    overlay_missing => "forges messages of pg's protocol",
    thundering_herd => "forges messages of pg's protocol",
    forced_sync => "forges messages of pg's protocol",
    protocol_upgrade => "forges messages of pg's protocol",
    empty_group_by_remote_leave => "reads the state of pg's process",
    multi_monitor => "reads the state of pg's process"
}).
%% The environment variable that tells the suite's peers which node to join.
-define(CONTACT, "CONFORMANCE_PG_CONTACT").
-define(WAIT_MS, 30000).

%%%===================================================================
%%% The run
%%%===================================================================

%% `-run': the directory of the patched suite, and that for the logs. Halts with 0 if every case has passed.
main([SuiteDir, LogDir]) ->
    true = os:putenv(?CONTACT, atom_to_list(node())),
    {ok, _} = application:ensure_all_started(barrel_p2p),
    All = lists:usort(cases(pg_SUITE:all())),
    Cases = [Case || Case <- All, not is_map_key(Case, ?LEFT_OUT)],
    Result = ct:run_test([{dir, SuiteDir}, {suite, pg_SUITE}, {testcase, Cases}, {auto_compile, false}, {logdir, LogDir}]),
    _ = [io:format("left out: ~s, which ~s~n", [Case, maps:get(Case, ?LEFT_OUT)]) || Case <- All -- Cases],
    case Result of
        {Passed, 0, {0, 0}} when Passed =:= length(Cases), Passed > 0 ->
            io:format("conformance: barrel_p2p_pg passed ~b cases of pg_SUITE~n", [Passed]),
            halt(0);
        _ ->
            io:format("conformance: pg_SUITE failed: ~0tp of ~b cases; logs: ~ts~n", [Result, length(Cases), LogDir]),
            halt(1)
    end.

cases(Items) ->
    lists:flatmap(
        fun
            ({group, Name}) -> cases(element(3, lists:keyfind(Name, 1, pg_SUITE:groups())));
            (Case) -> [Case]
        end,
        Items
    ).

%%%===================================================================
%%% Called by the patched suite
%%%===================================================================

%% On a peer, first starts the application and joins the suite's node.
start(Scope) ->
    {ok, _} = application:ensure_all_started(barrel_p2p),
    Contact = list_to_atom(os:getenv(?CONTACT)),
    _ = lists:member(Contact, barrel_p2p:members()) orelse (ok = barrel_p2p:join(Contact, #{await => ?WAIT_MS})),
    gen_server:start({local, Scope}, ?MODULE, Scope, []).

start_link(Scope) ->
    gen_server:start_link({local, Scope}, ?MODULE, Scope, []).

%% The suite assumes that a join on a connected node is visible here when its call has returned.
monitor_scope(Scope) when is_atom(Scope) ->
    _ = [
        assert_equal([], fun() -> Members -- barrel_p2p_pg:get_members(Scope, Group) end, "get_members", ?LINE)
     || Node <- nodes(),
        Groups <- [rpc:call(Node, barrel_p2p_pg, which_local_groups, [Scope])],
        is_list(Groups),
        Group <- Groups,
        Members <- [erpc:call(Node, barrel_p2p_pg, get_local_members, [Scope, Group])]
    ],
    barrel_p2p_pg:monitor_scope(Scope);
monitor_scope(Proxy) ->
    barrel_p2p_pg:monitor_scope(Proxy).

%% Asks one of the suite's monitoring processes for its messages, after the scope has sent them.
flush(Scope, Monitor) ->
    _ = sys:get_state(barrel_p2p_pg_scope:name(Scope)),
    gen_server:call(Monitor, flush).

%% Only a read of members or of a peer's connections is repeated: the peer learns of a closed channel a moment later.
%% Any other expression is evaluated once.
assert_equal(Expected, Read, Text, Line) ->
    Wait =
        case re:run(Text, "get_(local_)?members|erlang , nodes") of
            nomatch -> 0;
            _ -> ?WAIT_MS
        end,
    poll(Expected, Read, erlang:monotonic_time(millisecond) + Wait, [{line, Line}, {expression, Text}]).

poll(Expected, Read, Deadline, Where) ->
    case {Read(), erlang:monotonic_time(millisecond) >= Deadline} of
        {Expected, _} ->
            ok;
        {Value, true} ->
            error({assertEqual, [{expected, Expected}, {value, Value} | Where]});
        {_, false} ->
            receive
            after 10 -> poll(Expected, Read, Deadline, Where)
            end
    end.

%%%===================================================================
%%% The proxy
%%%===================================================================

init(Scope) ->
    ok = net_kernel:monitor_nodes(true),
    barrel_p2p_pg:start_link(Scope).

handle_call(Request, From, Server) ->
    Server ! {'$gen_call', From, Request},
    {noreply, Server}.

handle_cast(_Message, Server) ->
    {noreply, Server}.

handle_info(_NodeEvent, Server) ->
    {noreply, Server}.

terminate(_Reason, Server) ->
    gen_server:stop(Server).
