%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Sends a statement to {@link shop_database}, in the calling process. Like Postgrex, it sends the
%%% statement again if the connection closes before the reply, whether that has committed or not.
-module(shop_driver).

%% API
-export([query/3, timeout_ms/0]).

%% Ecto's default.
-define(TIMEOUT_MS, 15000).
%% The longest wait for another connection, in which other nodes can write.
-define(RECONNECT_MS, 1000).

-spec timeout_ms() -> pos_integer().
timeout_ms() ->
    ?TIMEOUT_MS.

%% @doc With `refused', the statement was not sent.
-spec query(Sql :: binary(), Parameters :: [term()], Retries :: non_neg_integer()) ->
    shop_sql:result() | {error, refused | closed | timeout}.
query(Sql, Parameters, Retries) ->
    attempt(0, Retries, {shop_sql:parse(Sql), Parameters}, barrel_p2p_time:deadline(?TIMEOUT_MS)).

attempt(Repeats, Retries, Query, Deadline) ->
    case exchange({shop:setting(host), Repeats, Query}, Deadline) of
        {ok, Bytes} ->
            binary_to_term(Bytes);
        {error, closed} when Repeats < Retries ->
            reconnect(),
            attempt(Repeats + 1, Retries, Query, Deadline);
        {error, closed} ->
            reconnect(),
            {error, closed};
        {error, timeout} ->
            {error, timeout}
    end.

%% Each order of magnitude is equally likely.
reconnect() ->
    timer:sleep(round(math:pow(?RECONNECT_MS, rand:uniform()))).

exchange(Request, Deadline) ->
    {ok, Socket} = gen_tcp:connect(shop_database:address(), 0, [binary, {packet, 4}, {active, false}]),
    ok = gen_tcp:send(Socket, term_to_binary(Request)),
    Result = gen_tcp:recv(Socket, 0, barrel_p2p_time:time_left(Deadline)),
    ok = gen_tcp:close(Socket),
    Result.
