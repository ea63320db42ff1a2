%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Limits the published messages of this node that wait in the scope of another node. Runs in the publishers.
%%%
%%% One message becomes a delivery to each member, so a channel carries messages much faster than a scope handles them.
%%% The table counts the deliveries and bytes that were sent to each scope, and those that the scope has confirmed. A
%%% confirmation is the answer to any call.
%%%
%%% A silent node may be behind by more deliveries. Publishers that waited until its failure is detected would starve the
%%% members on all other nodes.
-module(barrel_p2p_pg_window).

%% API
-export([create_table/0, send/4]).

%% What may be unconfirmed. A scope needs about 0.1 s for this many deliveries.
-define(DELIVERIES, 65536).
-define(BYTES, (8 bsl 20)).
%% Enough for 200 messages a second to 1,000 members, until a silent node is unreachable.
-define(SILENT_DELIVERIES, (40 * ?DELIVERIES)).
%% A wait for a confirmation checks this often whether the node is silent.
-define(CHECK_MS, 50).
%% A node is silent while the answer to a probe takes longer.
-define(PROBE_MS, 200).

-record(row, {
    to,
    deliveries = 0,
    bytes = 0,
    confirmed_deliveries = 0,
    confirmed_bytes = 0,
    late_probes = 0,
    %% messages since the last confirmation
    dropped = 0
}).

%% @doc Creates the table, which the caller owns.
-spec create_table() -> ok.
create_table() ->
    _ = ets:new(?MODULE, [named_table, public, {keypos, #row.to}, {write_concurrency, true}]),
    ok.

%% @doc Sends a message to the process of a scope on each node. Then waits for each scope whose window is full, until it
%% has handled the message or is gone, or its node is silent or unreachable.
-spec send(Scope :: atom(), barrel_p2p_pg:group(), Message :: term(), #{node() => Members :: pos_integer()}) -> ok.
send(_Scope, _Group, _Message, Nodes) when map_size(Nodes) =:= 0 ->
    ok;
send(Scope, Group, Message, Nodes) ->
    Publish = {publish, Group, Message},
    Size = erlang:external_size(Publish),
    maps:foreach(fun(Node, _) -> send_to({Scope, Node}, Publish) end, Nodes),
    %% not by name: a late answer must not reach the table of a restarted application
    Table = ets:whereis(?MODULE),
    maps:foreach(fun(Node, Members) -> count(Table, {Scope, Node}, Members, Size) end, Nodes).

%% The channel to an unreachable node may stay full until it closes, so no publisher waits for it.
send_to({_, Node} = To, Publish) ->
    case erlang:send(To, Publish, [nosuspend]) of
        ok -> ok;
        nosuspend -> send_if_member(Node, To, Publish)
    end.

send_if_member(Node, To, Publish) ->
    case barrel_p2p_directory:is_member(Node) of
        true -> erlang:send(To, Publish, []);
        false -> report_first_drop(To)
    end.

report_first_drop({_, Node} = To) ->
    try ets:update_counter(?MODULE, To, {#row.dropped, 1}, #row{}) of
        1 ->
            barrel_p2p_log:report(warning, "messages for the members of a group are dropped", #{
                node => Node,
                cause => <<"the node is unreachable, and its channel is full">>,
                remedy => <<"check that node; raise +zdbbl to keep more messages for a paused one">>
            });
        _ ->
            ok
    catch
        %% the application has stopped
        error:badarg -> ok
    end.

count(Table, To, Members, Size) ->
    Operations = [{#row.deliveries, Members}, {#row.bytes, Size}, {#row.confirmed_deliveries, 0}, {#row.confirmed_bytes, 0}],
    try ets:update_counter(Table, To, Operations, #row{}) of
        [Deliveries, Bytes, ConfirmedDeliveries, ConfirmedBytes] ->
            Sent = {Deliveries, Bytes},
            %% asks early, so that no publisher waits for a scope that keeps up
            _ = (Deliveries rem (?DELIVERIES div 2) < Members orelse Bytes rem (?BYTES div 2) < Size) andalso
                spawn(fun() -> confirm(Table, To, Sent, fun() -> probe(Table, To) end) end),
            _ = (Deliveries - ConfirmedDeliveries > ?DELIVERIES orelse Bytes - ConfirmedBytes > ?BYTES) andalso
                is_full(Table, To, Sent) andalso confirm(Table, To, Sent, fun() -> is_full(Table, To, Sent) end),
            ok
    catch
        %% the application has stopped
        error:badarg -> ok
    end.

%% With a long `net_ticktime' a channel outlasts the membership by a minute.
is_full(Table, {_, Node} = To, {Deliveries, Bytes}) ->
    try barrel_p2p_directory:is_member(Node) andalso ets:lookup(Table, To) of
        false -> false;
        [#row{confirmed_bytes = Confirmed}] when Bytes - Confirmed > ?BYTES -> true;
        [#row{confirmed_deliveries = Confirmed, late_probes = 0}] -> Deliveries - Confirmed > ?DELIVERIES;
        [#row{confirmed_deliveries = Confirmed}] -> Deliveries - Confirmed > ?SILENT_DELIVERIES
    catch
        error:badarg -> false
    end.

confirm(Table, To, {Deliveries, Bytes}, KeepsWaiting) ->
    case await(gen_server:send_request(To, confirm), KeepsWaiting) of
        true ->
            Confirm = raise(#row.confirmed_deliveries, Deliveries) ++ raise(#row.confirmed_bytes, Bytes),
            ResetDropped = {#row.dropped, 0, 0, 0},
            update(Table, To, [ResetDropped | Confirm]);
        false ->
            false
    end.

%% Answers arrive in any order. These operations leave the larger of the two values.
raise(Position, Value) ->
    [{Position, -1, Value, Value - 1}, {Position, 1}].

%% Returns whether the scope has answered or is gone.
await(Request, KeepsWaiting) ->
    case gen_server:wait_response(Request, ?CHECK_MS) of
        timeout ->
            case KeepsWaiting() of
                true -> await(Request, KeepsWaiting);
                false -> gen_server:receive_response(Request, 0) =/= timeout
            end;
        _ ->
            true
    end.

%% Distinguishes a slow scope from a silent node: the table counts the probe while its answer is late.
probe(Table, {_, Node} = To) ->
    Probe = erpc:send_request(Node, erlang, node, []),
    has_ended(Probe, ?PROBE_MS) orelse
        (update(Table, To, {#row.late_probes, 1}) andalso has_ended(Probe, infinity) andalso update(Table, To, {#row.late_probes, -1})).

has_ended(Probe, Timeout) ->
    try
        erpc:wait_response(Probe, Timeout) =/= no_response
    catch
        error:{erpc, _} -> true
    end.

%% Returns `false' if the application has stopped.
update(Table, To, Operations) ->
    try ets:update_counter(Table, To, Operations) of
        _ -> true
    catch
        error:badarg -> false
    end.
