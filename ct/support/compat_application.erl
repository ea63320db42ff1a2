%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc An application for both versions: a singleton, children on the default ring, and a subscriber of
%%% reminders. It writes to {@link compat_records}.
-module(compat_application).

%% API
-export([launch/1]).
%% Callbacks
-export([start/2, stop/1, init/1, start_child/1]).

-define(RECORDS, compat_records).
%% A successor that does not wait for the stop of a child would start within this time.
-define(STOP_MS, 100).

%% @doc Starts the application. The subscriber outlives the library, because a node removes a reminder without a queue unread.
-spec launch(Records :: file:filename()) -> ok.
launch(Records) ->
    ok = ?RECORDS:open(Records),
    ok = barrel_p2p:subscribe_reminders(spawn(fun record_reminders/0)),
    ok = application:load({application, ?MODULE, [{applications, [barrel_p2p]}, {mod, {?MODULE, []}}]}),
    application:start(?MODULE, permanent).

record_reminders() ->
    receive
        {barrel_p2p_reminder, Key, _Payload, _Fence} -> ok = ?RECORDS:write({ran, Key})
    end,
    record_reminders().

start(_Type, []) ->
    supervisor:start_link(?MODULE, []).

stop(_State) ->
    ok.

init([]) ->
    {ok, {#{intensity => 0}, [
        barrel_p2p_singleton:child_spec(#{
            name => singleton, quorum => none, start => {?MODULE, start_child, [singleton]}
        }),
        barrel_p2p_shard_children:child_spec(#{start => {?MODULE, start_child, []}})
    ]}}.

start_child(Id) ->
    proc_lib:start_link(erlang, apply, [fun run_child/1, [Id]]).

run_child(Id) ->
    _ = process_flag(trap_exit, true),
    ok = ?RECORDS:write({starting, Id, self()}),
    ok = proc_lib:init_ack({ok, self()}),
    receive
        {'EXIT', _Parent, Reason} ->
            timer:sleep(?STOP_MS),
            ok = ?RECORDS:write({stopped, Id, self()}),
            exit(Reason)
    end.
