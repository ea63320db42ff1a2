%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Listeners that pass the events of this node to {@link barrel_p2p_page_feed}, one process per source.
%%%
%%% Subscriptions have no flow control. So a listener that gets too many events reports that it skips some, and exits.
%%% That drops its mailbox and ends its subscription. The feed starts another listener with the next frame.
-module(barrel_p2p_page_events).

%% API
-export([sources/0, start_link/1]).

-export_type([source/0, event/0]).

-type source() :: members | services | channels.
-type event() :: #{
    id := pos_integer(),
    %% system time in milliseconds
    time := integer(),
    kind := atom(),
    node => binary(),
    name => binary(),
    reason => binary()
}.

%% The events that one listener passes on per window. A reader cannot follow more.
-define(MAX_PER_WINDOW, 50).
-define(WINDOW_MS, 1000).

%% @doc Returns all sources.
-spec sources() -> [source(), ...].
sources() ->
    [members, services, channels].

%% @doc Starts a listener that sends `{event, event()}' to the caller.
-spec start_link(source()) -> pid().
start_link(Source) ->
    Feed = self(),
    barrel_p2p_spawn:linked(fun() ->
        ok = barrel_p2p_text:set_syntax(barrel_p2p_text:node_syntax()),
        try subscribe(Source) of
            _ -> start_window(Source, Feed)
        catch
            %% the source is overloaded or restarts
            exit:{_, {gen_server, call, _}} -> ok
        end
    end).

subscribe(members) -> barrel_p2p:subscribe();
subscribe(services) -> barrel_p2p:subscribe_services();
%% a node monitor does not keep a channel open
subscribe(channels) -> net_kernel:monitor_nodes(true, [{node_type, all}]).

start_window(Source, Feed) ->
    _ = erlang:send_after(?WINDOW_MS, self(), window_ended),
    forward(Source, Feed, ?MAX_PER_WINDOW).

forward(Source, Feed, Left) ->
    receive
        window_ended ->
            start_window(Source, Feed);
        _ when Left =:= 0 ->
            send(Feed, #{kind => skipped, name => atom_to_binary(Source)});
        Message ->
            send(Feed, describe(Message)),
            forward(Source, Feed, Left - 1)
    end.

send(Feed, Event) ->
    Feed ! {event, Event#{id => erlang:unique_integer([positive, monotonic]), time => erlang:system_time(millisecond)}},
    ok.

describe({nodeup, Node, _}) -> about(channel_up, Node);
describe({nodedown, Node, _}) -> about(channel_down, Node);
describe({barrel_p2p_event, {partitioned, true}}) -> #{kind => partitioned};
describe({barrel_p2p_event, {partitioned, false}}) -> #{kind => healed};
describe({barrel_p2p_event, {Kind, Node, Reason}}) -> with_reason(about(Kind, Node), Reason);
describe({barrel_p2p_event, {Kind, Node}}) -> about(Kind, Node);
describe({barrel_p2p_event, Kind}) -> #{kind => Kind};
describe({barrel_p2p_service_event, {Kind, Name, Node}}) -> (about(Kind, Node))#{name => barrel_p2p_page_state:name(Name)};
describe({barrel_p2p_service_event, {Kind, Name, Node, Reason}}) ->
    with_reason(describe({barrel_p2p_service_event, {Kind, Name, Node}}), Reason).

about(Kind, Node) ->
    #{kind => Kind, node => barrel_p2p_page_state:label(Node)}.

%% The exit reason of a local service can contain its state, so only a leading atom is shown.
with_reason(Event, Reason) when is_atom(Reason) -> Event#{reason => barrel_p2p_page_state:label(Reason)};
with_reason(Event, Reason) when tuple_size(Reason) > 0 -> with_reason(Event, element(1, Reason));
with_reason(Event, _Reason) -> Event.
