%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Limits the published messages of this node that wait in the scope of another node. Runs in the publishers.
%%%
%%% One message becomes a delivery to each member, so a channel carries messages much faster than a scope handles them.
%%% The table counts the cost of what was sent to each scope, and of what that scope has confirmed. A confirmation is the
%%% answer to any call, which a scope of 0.1.0 gives too.
-module(barrel_p2p_pg_window).

%% API
-export([create_table/0, send/4]).

%% The cost that may be unconfirmed. A scope needs about 0.1 s for this many deliveries.
-define(WINDOW, 65536).
%% A delivery costs one, and so does each part of this size of a message. The window therefore holds at most 8 MiB.
-define(BYTES, 128).

%% @doc Creates the table, which the caller owns. Its rows are `{{Scope, Node}, Sent, Confirmed}'.
-spec create_table() -> ok.
create_table() ->
    _ = ets:new(?MODULE, [named_table, public, {write_concurrency, true}]),
    ok.

%% @doc Sends a message to the process of a scope on each node. Then waits for each scope whose window is full, until it
%% has handled the message or is gone.
-spec send(Scope :: atom(), barrel_p2p_pg:group(), Message :: term(), #{node() => Members :: pos_integer()}) -> ok.
send(_Scope, _Group, _Message, Nodes) when map_size(Nodes) =:= 0 ->
    ok;
send(Scope, Group, Message, Nodes) ->
    Publish = {publish, Group, Message},
    Parts = erlang:external_size(Publish) div ?BYTES,
    maps:foreach(fun(Node, _) -> erlang:send({Scope, Node}, Publish) end, Nodes),
    %% not by name: a late answer must not reach the table of a restarted application
    Table = ets:whereis(?MODULE),
    maps:foreach(fun(Node, Members) -> count(Table, {Scope, Node}, Parts + Members) end, Nodes).

count(Table, To, Cost) ->
    try ets:update_counter(Table, To, [{2, Cost}, {3, 0}], {To, 0, 0}) of
        [Sent, Confirmed] when Sent - Confirmed > ?WINDOW ->
            confirm(Table, To, Sent);
        %% asks early, so that no publisher waits for a scope that keeps up
        [Sent, _] when Sent rem (?WINDOW div 2) < Cost ->
            _ = spawn(fun() -> confirm(Table, To, Sent) end),
            ok;
        _ ->
            ok
    catch
        %% the application has stopped
        error:badarg -> ok
    end.

confirm(Table, To, Sent) ->
    try gen_server:call(To, confirm, infinity) of
        _ -> raise_confirmed(Table, To, Sent)
    catch
        exit:{_, {gen_server, call, _}} -> raise_confirmed(Table, To, Sent)
    end.

%% Answers arrive in any order. Both operations are one atomic step, which leaves the larger of the two values.
raise_confirmed(Table, To, Sent) ->
    try ets:update_counter(Table, To, [{3, -1, Sent, Sent - 1}, {3, 1}]) of
        _ -> ok
    catch
        error:badarg -> ok
    end.
