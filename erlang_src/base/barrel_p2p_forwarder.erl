%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Sends the messages of a server to a subscriber on another node, and monitors that subscriber.
%%%
%%% A full channel suspends the forwarder in place of the server. Like the mailbox of a local
%%% subscriber, its own keeps all messages. It ends with the channel, so a subscription outlasts a
%%% pause of its node. The API runs in the server, whose dictionary has the forwarders.
-module(barrel_p2p_forwarder).

%% API
-export([start/2, stop/1, send/2]).

%% @doc Starts a forwarder. The caller gets `{Tag, _, process, Pid, Reason}' when `Pid' is gone.
-spec start(pid(), Tag :: atom()) -> ok.
start(Pid, Tag) ->
    Server = self(),
    Run = fun() ->
        _ = erlang:monitor(process, Server),
        _ = erlang:monitor(process, Pid, [{tag, Tag}]),
        forward(Server, Pid, Tag)
    end,
    _ = put({?MODULE, Pid}, barrel_p2p_spawn:unlinked(Run)),
    ok.

%% @doc Ends a forwarder after its last message.
-spec stop(pid()) -> ok.
stop(Pid) ->
    erase({?MODULE, Pid}) ! stop,
    ok.

%% @doc Sends a message to a process, through its forwarder if it has one.
-spec send(pid(), Message :: term()) -> ok.
send(Pid, Message) ->
    _ =
        case node(Pid) =/= node() andalso get({?MODULE, Pid}) of
            Forwarder when is_pid(Forwarder) -> Forwarder ! {forward, Message};
            _ -> Pid ! Message
        end,
    ok.

forward(Server, Pid, Tag) ->
    receive
        {forward, Message} ->
            Pid ! Message,
            forward(Server, Pid, Tag);
        {Tag, _, process, Pid, _} = Down ->
            Server ! Down;
        {'DOWN', _, process, Server, _} ->
            ok;
        stop ->
            ok
    end.
