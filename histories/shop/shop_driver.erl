%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Sends a statement to {@link shop_database}, in the calling process. Like Postgrex, it sends the
%%% statement again if the connection closes before the reply, whether that has committed or not.
-module(shop_driver).

%% API
-export([query/2]).

%% The defaults of Ecto's `timeout', and of DBConnection's `checkout_retries' with the first attempt.
-define(TIMEOUT_MS, 15000).
-define(ATTEMPTS, 4).
%% The longest wait for another connection, in which other nodes can write.
-define(RECONNECT_MS, 1000).

-spec query(Sql :: iodata(), Parameters :: [term()]) -> {ok, shop_sql:rows()} | {error, Message :: binary()}.
query(Sql, Parameters) ->
    Statement = shop_sql:parse(iolist_to_binary(Sql)),
    attempt(1, Statement, Parameters, barrel_p2p_time:deadline(?TIMEOUT_MS)).

attempt(Number, Statement, Parameters, Deadline) ->
    case exchange({shop:setting(host), Number, Statement, Parameters}, Deadline) of
        {ok, Bytes} ->
            binary_to_term(Bytes);
        {error, closed} when Number < ?ATTEMPTS ->
            timer:sleep(round(math:pow(?RECONNECT_MS, rand:uniform()))),
            attempt(Number + 1, Statement, Parameters, Deadline);
        {error, Reason} ->
            {error, <<"tcp recv: ", (atom_to_binary(Reason))/binary>>}
    end.

exchange(Request, Deadline) ->
    {ok, Socket} = gen_tcp:connect(shop_database:address(), 0, [binary, {packet, 4}, {active, false}]),
    ok = gen_tcp:send(Socket, term_to_binary(Request)),
    Result = gen_tcp:recv(Socket, 0, barrel_p2p_time:time_left(Deadline)),
    ok = gen_tcp:close(Socket),
    Result.
