%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The admin command `monitor', which reports member, neighbour and service events.
-module(barrel_p2p_admin_events).

%% Commands
-export([monitor/2]).
%% Internal
-export([event/1]).

-spec monitor([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
monitor([], _) ->
    ok = barrel_p2p:subscribe(),
    ok = barrel_p2p:subscribe_services(),
    %% the first event shows the client that the subscriptions are active
    self() ! {barrel_p2p_event, {monitoring, node()}},
    events.

%% @doc Converts a received message into events for the tool. Returns `[]' for any other message.
-spec event(term()) -> [map()].
event({barrel_p2p_event, {Event, Node, Reason}}) -> [event(Event, #{node => Node, reason => Reason})];
event({barrel_p2p_event, {partitioned, IsPartitioned}}) -> [event(partitioned, #{reason => IsPartitioned})];
event({barrel_p2p_event, {Event, Node}}) -> [event(Event, #{node => Node})];
event({barrel_p2p_event, Event}) -> [event(Event, #{})];
event({barrel_p2p_service_event, {Event, Name, Node}}) -> [event(Event, #{service => Name, node => Node})];
event({barrel_p2p_service_event, {Event, Name, Node, Reason}}) ->
    [event(Event, #{service => Name, node => Node, reason => Reason})];
event(_) -> [].

event(Event, Details) ->
    Details#{event => Event, time => list_to_binary(calendar:system_time_to_rfc3339(erlang:system_time(second)))}.
