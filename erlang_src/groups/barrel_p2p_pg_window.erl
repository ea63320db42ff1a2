%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Limits the published messages of this node that wait in the scope of another node. Runs in the publishers.
%%%
%%% One message becomes a delivery to each member, so a channel carries messages much faster than a scope handles them.
%%% The table counts the deliveries and bytes that were sent to each scope, and those that the scope has confirmed. A
%%% confirmation is the answer to the call `confirm'.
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
    late_probes = 0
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
    maps:foreach(fun(Node, _) -> barrel_p2p_remote:send_to_member({Scope, Node}, Publish) end, Nodes),
    %% not by name: a late answer must not reach the table of a restarted application
    Table = ets:whereis(?MODULE),
    maps:foreach(fun(Node, Members) -> count(Table, {Scope, Node}, Members, Size) end, Nodes).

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

confirm(Table, {_, Node} = To, {Deliveries, Bytes}, KeepsWaiting) ->
    Ask = fun() -> gen_server:receive_response(gen_server:send_request(To, confirm), infinity) end,
    case await(barrel_p2p_remote:start(Node, Ask), KeepsWaiting) of
        true ->
            Confirm = raise(#row.confirmed_deliveries, Deliveries) ++ raise(#row.confirmed_bytes, Bytes),
            update(Table, To, Confirm);
        false ->
            false
    end.

%% Answers arrive in any order. These operations leave the larger of the two values.
raise(Position, Value) ->
    [{Position, -1, Value, Value - 1}, {Position, 1}].

%% Returns whether the scope has answered or is gone.
await(Request, KeepsWaiting) ->
    Outcome = barrel_p2p_remote:await(Request, ?CHECK_MS),
    case Outcome =:= timeout andalso KeepsWaiting() of
        true -> await(Request, KeepsWaiting);
        false -> end_request(Request, Outcome)
    end.

end_request(_Request, {ok, _}) ->
    true;
end_request(Request, _SilentOrUnreachable) ->
    ok = barrel_p2p_remote:abandon(Request),
    false.

%% Distinguishes a slow scope from a silent node: the table counts the probe while its answer is late.
probe(Table, {_, Node} = To) ->
    Probe = barrel_p2p_remote:start(Node, fun() -> rpc:call(Node, erlang, node, []) end),
    case barrel_p2p_remote:await(Probe, ?PROBE_MS) of
        timeout ->
            _ = update(Table, To, {#row.late_probes, 1}),
            HasEnded = end_request(Probe, barrel_p2p_remote:await(Probe, infinity)),
            update(Table, To, {#row.late_probes, -1}) andalso HasEnded;
        Outcome ->
            end_request(Probe, Outcome)
    end.

%% Returns `false' if the application has stopped.
update(Table, To, Operations) ->
    try ets:update_counter(Table, To, Operations) of
        _ -> true
    catch
        error:badarg -> false
    end.
