%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A small pool of connections. It connects when a query needs it, so a node also starts while the
%%% database is down.
-module(postgres_pool).
-behaviour(gen_server).
-export([child_specs/1, query/2]).
-export([start_link/2, init/1, handle_call/3, handle_cast/2, handle_info/2]).

-type state() :: {Options :: map(), Connection :: pid() | undefined}.

-define(SIZE, 10).
-define(TIMEOUT_MS, 5000).

-spec child_specs(map()) -> [supervisor:child_spec()].
child_specs(Options) ->
    [#{id => name(N), start => {?MODULE, start_link, [N, Options]}} || N <- lists:seq(1, ?SIZE)].

-spec query(iodata(), list()) -> tuple().
query(Sql, Parameters) ->
    Worker = name(1 + erlang:phash2(self(), ?SIZE)),
    Deadline = erlang:monotonic_time(millisecond) + ?TIMEOUT_MS,
    try
        gen_server:call(Worker, {Sql, Parameters, Deadline}, ?TIMEOUT_MS)
    catch
        exit:{Reason, _Call} -> {error, Reason}
    end.

name(N) -> list_to_atom("postgres_pool_" ++ integer_to_list(N)).

-spec start_link(pos_integer(), map()) -> gen_server:start_ret().
start_link(N, Options) -> gen_server:start_link({local, name(N)}, ?MODULE, Options, []).

-spec init(map()) -> {ok, state()}.
init(Options) ->
    process_flag(trap_exit, true),
    {ok, {Options, undefined}}.

-spec handle_call({iodata(), list(), integer()}, gen_server:from(), state()) -> {reply, tuple(), state()}.
handle_call({Sql, Parameters, Deadline}, _From, {Options, Connection} = State) ->
    case erlang:monotonic_time(millisecond) < Deadline of
        true ->
            {Result, Next} = run(Connection, Options, Sql, Parameters),
            {reply, Result, {Options, Next}};
        false ->
            {reply, {error, timeout}, State}
    end.

-spec handle_cast(term(), state()) -> {noreply, state()}.
handle_cast(_Message, State) -> {noreply, State}.

-spec handle_info(term(), state()) -> {noreply, state()}.
handle_info({'EXIT', Connection, _}, {Options, Connection}) -> {noreply, {Options, undefined}};
handle_info(_Message, State) -> {noreply, State}.

run(undefined, Options, Sql, Parameters) ->
    {ok, Connection} = epgsqla:start_link(),
    case limit(Connection, fun() -> connect(Connection, Options) end) of
        {ok, _} -> run(Connection, Options, Sql, Parameters);
        Failed -> Failed
    end;
run(Connection, _Options, Sql, Parameters) ->
    limit(Connection, fun() -> epgsql:equery(Connection, Sql, Parameters) end).

connect(Connection, #{host := Host, username := User, password := Password} = Options) ->
    case epgsql:connect(Connection, Host, User, Password, Options) of
        {ok, _} -> ok;
        {error, _} = Error -> Error
    end.

%% The calls of epgsql have no timeout. After any failure, the next query connects again.
limit(Connection, Fun) ->
    {ok, Timer} = timer:kill_after(?TIMEOUT_MS, Connection),
    try Fun() of
        {error, Reason} -> close(Connection, Reason);
        Result -> {Result, Connection}
    catch
        exit:{Reason, _Call} -> close(Connection, Reason);
        error:Reason -> close(Connection, Reason)
    after
        timer:cancel(Timer)
    end.

close(Connection, Reason) ->
    exit(Connection, kill),
    {{error, Reason}, undefined}.
