%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The one database of a history. It runs on the operator's machine, and each node reaches it
%%% through a Unix socket, so no netsplit touches it. A connection carries one statement of
%%% {@link shop_driver}, and has its own process. {@link shop_sql} has the meaning of the statements.
%%%
%%% The connections of each host have one of these faults, or `none':
%%%
%%% <ul>
%%% <li>`outage': a statement is refused, or waits. One that has waited runs at the end of the outage,
%%% even if its sender has given up. So does the reply to one that was running.</li>
%%% <li>`resends': some connections close, and their statements are sent again. The first send may have
%%% committed, or may do so later.</li>
%%% <li>`lost_replies': some statements commit, and their senders wait until their timeout.</li>
%%% </ul>
-module(shop_database).
-behaviour(gen_server).

%% API
-export([start/0, set_fault/2, address/0]).
%% Callbacks
-export([init/1, handle_call/3, handle_cast/2]).

-export_type([fault/0]).

-type host() :: history_world:host().
-type fault() :: none | outage | resends | lost_replies.

-record(state, {
    table = shop_sql:new_table() :: shop_sql:table(),
    faults = #{} :: #{host() => fault()},
    %% the connections that wait for the end of an outage
    waiting = [] :: [{host(), gen_server:from()}]
}).

%% The longest time for the way of a statement, and for that of its reply.
-define(LATENCY_MS, 3).
%% The network gives up a statement after this time. The driver does so earlier.
-define(WAIT_MS, 30000).
-define(BROKEN_PERCENT, 30).
-define(LOST_PERCENT, 10).
%% A statement can still be on its way for this time after its connection has closed.
-define(LATE_MS, 3000).
%% A driver that repeats statements has more attempts than this, so `resends' excuses no failure.
-define(BROKEN_ATTEMPTS, 2).
%% Above the connections of all pools.
-define(BACKLOG, 512).

-spec start() -> ok.
start() ->
    {ok, _} = gen_server:start({local, ?MODULE}, ?MODULE, [], []),
    ok.

-spec set_fault(host(), fault()) -> ok.
set_fault(Host, Fault) ->
    gen_server:cast(?MODULE, {set_fault, Host, Fault}).

-spec address() -> inet:local_address().
address() ->
    {local, "/run/database"}.

%%%===================================================================
%%% The server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    Options = [{ifaddr, address()}, {backlog, ?BACKLOG}, binary, {packet, 4}, {active, false}],
    {ok, Listener} = gen_tcp:listen(0, Options),
    proc_lib:spawn(fun() -> accept(Listener) end),
    {ok, #state{}}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}} | {noreply, #state{}}.
handle_call({find_fault, Host}, _From, #state{faults = Faults} = State) ->
    {reply, maps:get(Host, Faults, none), State};
handle_call({await_reach, Host}, From, #state{faults = Faults, waiting = Waiting} = State) ->
    case Faults of
        #{Host := outage} -> {noreply, State#state{waiting = [{Host, From} | Waiting]}};
        #{} -> {reply, ok, State}
    end;
handle_call({execute, Statement, Parameters}, _From, #state{table = Table} = State) ->
    {Result, NewTable} = shop_sql:execute(Statement, Parameters, Table),
    {reply, Result, State#state{table = NewTable}}.

-spec handle_cast({set_fault, host(), fault()}, #state{}) -> {noreply, #state{}}.
handle_cast({set_fault, Host, outage}, #state{faults = Faults} = State) ->
    {noreply, State#state{faults = Faults#{Host => outage}}};
handle_cast({set_fault, Host, Fault}, #state{faults = Faults, waiting = Waiting} = State) ->
    {Released, Others} = lists:partition(fun({Of, _From}) -> Of =:= Host end, Waiting),
    lists:foreach(fun({_Host, From}) -> gen_server:reply(From, ok) end, Released),
    {noreply, State#state{faults = Faults#{Host => Fault}, waiting = Others}}.

%%%===================================================================
%%% The process of a connection, whose exit closes it
%%%===================================================================

accept(Listener) ->
    {ok, Socket} = gen_tcp:accept(Listener),
    proc_lib:spawn(fun() -> accept(Listener) end),
    case gen_tcp:recv(Socket, 0) of
        {ok, Bytes} -> serve(binary_to_term(Bytes), Socket);
        {error, _Closed} -> ok
    end.

serve({Host, Repeats, Query}, Socket) ->
    Fault = gen_server:call(?MODULE, {find_fault, Host}),
    case choose_fate(Fault, Repeats, rand:uniform(100)) of
        answered ->
            send(Socket, execute(Host, Query));
        refused ->
            send(Socket, {error, refused});
        closed_before_commit ->
            ok;
        closed_after_commit ->
            _Result = execute(Host, Query),
            ok = maybe_record_shared(Host, Query),
            shop_journal:record({database, closed_after_commit, Host});
        closed_on_the_way ->
            ok = gen_tcp:close(Socket),
            timer:sleep(rand:uniform(?LATE_MS)),
            _Result = execute(Host, Query),
            shop_journal:record({database, closed_on_the_way, Host});
        reply_lost ->
            _Result = execute(Host, Query),
            shop_journal:record({database, reply_lost, Host}),
            {error, closed} = gen_tcp:recv(Socket, 0),
            ok
    end.

maybe_record_shared(Host, {{shared, _Kind}, _Parameters}) ->
    shop_journal:record({database, shared_commit, Host});
maybe_record_shared(_Host, _Query) ->
    ok.

choose_fate(outage, _Repeats, Percent) when Percent =< 50 ->
    refused;
choose_fate(resends, Repeats, Percent) when Repeats < ?BROKEN_ATTEMPTS, Percent =< ?BROKEN_PERCENT ->
    shop:pick([closed_before_commit, closed_after_commit, closed_after_commit, closed_on_the_way]);
choose_fate(lost_replies, _Repeats, Percent) when Percent =< ?LOST_PERCENT ->
    reply_lost;
choose_fate(_Fault, _Repeats, _Percent) ->
    answered.

execute(Host, {Statement, Parameters}) ->
    travel(Host),
    Result = gen_server:call(?MODULE, {execute, Statement, Parameters}),
    travel(Host),
    Result.

travel(Host) ->
    Request = gen_server:send_request(?MODULE, {await_reach, Host}),
    case gen_server:receive_response(Request, ?WAIT_MS) of
        {reply, ok} -> timer:sleep(rand:uniform(?LATENCY_MS));
        timeout -> exit(normal)
    end.

%% The sender may have given up.
send(Socket, Result) ->
    _Sent = gen_tcp:send(Socket, term_to_binary(Result)),
    ok.
