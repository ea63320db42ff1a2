%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The listener that passes the events of services to {@link barrel_p2p_page_feed}. A cluster can
%%% have thousands a second, so it runs only while the page has a viewer.
%%%
%%% Subscriptions have no flow control. So a listener that gets too many events reports that it skips
%%% some, and exits. That drops its mailbox and ends its subscription. The feed starts another listener
%%% with the next frame.
-module(barrel_p2p_page_services).

%% API
-export([start_link/0]).

%% The events that are passed on per window. A reader cannot follow more.
-define(MAX_PER_WINDOW, 50).
-define(WINDOW_MS, 1000).

%% @doc Starts a listener that sends `{event, Event}' to the caller.
-spec start_link() -> pid().
start_link() ->
    Feed = self(),
    barrel_p2p_spawn:linked(fun() -> listen(Feed) end).

listen(Feed) ->
    try barrel_p2p:subscribe_services() of
        _ -> start_window(Feed)
    catch
        %% the registry is overloaded or restarts
        exit:{_, {gen_server, call, _}} -> ok
    end.

start_window(Feed) ->
    _ = erlang:send_after(?WINDOW_MS, self(), window_ended),
    forward(Feed, ?MAX_PER_WINDOW).

forward(Feed, Left) ->
    receive
        window_ended ->
            start_window(Feed);
        _ when Left =:= 0 ->
            send(Feed, {skipped, services});
        Message ->
            ok = send(Feed, Message),
            forward(Feed, Left - 1)
    end.

send(Feed, Message) ->
    Feed ! {event, barrel_p2p_page_events:stamp(Message)},
    ok.
