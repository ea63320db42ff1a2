#!/usr/bin/env escript
%%% SPDX-License-Identifier: Apache-2.0
-include_lib("amqp_client/include/amqp_client.hrl").
-mode(compile).

%% publish PORT TEXT, or get PORT TEXT: the message must be that.
main([Command, Port, Text]) ->
    {ok, Address} = amqp_uri:parse("amqp://guest:guest@127.0.0.1:" ++ Port),
    {ok, Connection} = amqp_connection:start(Address),
    {ok, Channel} = amqp_connection:open_channel(Connection),
    ok = run(Command, Channel, list_to_binary(Text)),
    ok = amqp_connection:close(Connection).

run("publish", Channel, Text) ->
    #'queue.declare_ok'{} = amqp_channel:call(Channel, #'queue.declare'{queue = <<"mirrored">>, durable = true}),
    #'confirm.select_ok'{} = amqp_channel:call(Channel, #'confirm.select'{}),
    ok = amqp_channel:call(Channel, #'basic.publish'{routing_key = <<"mirrored">>}, #amqp_msg{payload = Text}),
    true = amqp_channel:wait_for_confirms(Channel, 30),
    ok;
run("get", Channel, Text) ->
    {#'basic.get_ok'{}, #amqp_msg{payload = Text}} =
        amqp_channel:call(Channel, #'basic.get'{queue = <<"mirrored">>, no_ack = true}),
    ok.
