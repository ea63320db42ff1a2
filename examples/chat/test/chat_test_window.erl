%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% A window for tests: a process on the node that keeps the rows of the session.
-module(chat_test_window).

-export([open/2, type/3, sync/2, clear/2, rows/2, await_row/3, history/2, await/3]).

-import(barrel_p2p_test_cluster, [call/4, call/5]).

-define(WAIT_MS, 60000).

open(Cluster, Node) ->
    Open = fun() ->
        Window = spawn(fun() -> keep_rows([]) end),
        true = register(?MODULE, Window),
        chat_session:attach(Window)
    end,
    ok = call(Cluster, Node, Open, []).

%% Returns when the session has executed the input.
type(Cluster, Node, Text) ->
    ok = call(Cluster, Node, chat_session, input, [unicode:characters_to_binary(Text)]),
    _ = call(Cluster, Node, sys, get_state, [chat_session, ?WAIT_MS]),
    ok.

%% Returns when the window shows the current contents of the maps.
sync(Cluster, Node) ->
    type(Cluster, Node, "").

%% Forgets the rows so far, so that a test can wait for one of them again.
clear(Cluster, Node) ->
    sync(Cluster, Node),
    clear = call(Cluster, Node, erlang, send, [?MODULE, clear]),
    ok.

rows(Cluster, Node) ->
    call(Cluster, Node, fun rows/0, []).

%% Waits for a row that contains the text. A failure shows all rows.
await_row(Cluster, Node, Text) ->
    await(Cluster, Node, fun() ->
        Rows = rows(),
        lists:any(fun({_, Row}) -> string:find(Row, Text) =/= nomatch end, Rows) orelse {missing, Text, Rows}
    end).

%% Types /history and returns the lines of the answer, without their times.
history(Cluster, Node) ->
    sync(Cluster, Node),
    type(Cluster, Node, "/history"),
    Answer = lists:takewhile(fun(Row) -> Row =/= {input, "/history"} end, lists:reverse(rows(Cluster, Node))),
    lists:reverse([lists:nthtail(length("00:00:00 "), Text) || {line, Text} <- Answer]).

await(Cluster, Node, Condition) ->
    case barrel_p2p_test_cluster:await(Cluster, Node, Condition, ?WAIT_MS) of
        ok ->
            ok;
        {error, Reason} ->
            io:format(user, "~p: ~tp~n", [Node, Reason]),
            error({timeout, Node})
    end.

rows() ->
    ?MODULE ! {rows, self()},
    receive
        {?MODULE, Rows} -> Rows
    end.

keep_rows(Rows) ->
    receive
        {chat_window, New, _Prompt} ->
            keep_rows(Rows ++ New);
        clear ->
            keep_rows([]);
        {rows, From} ->
            From ! {?MODULE, Rows},
            keep_rows(Rows)
    end.
