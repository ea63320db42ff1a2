%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The pure state machine of a map on this node. {@link barrel_p2p_map_server} drives it.
%%%
%%% ```
%%%           opened           replayed         sorted          ready
%%% opening ---------> replaying ------> sorting ------> syncing ----+-------------------> current
%%%  |  ^ ^                                                          | rows in doubt          ^
%%%  v  | |                                                          v                        | recalled
%%% failed '--- open, restarted: from any other phase            confirming -----------> recalling
%%%                                                                           confirmed
%%% any phase --- close ---> closing --- closed ---> closed
%%% '''
%%%
%%% <b>Replay.</b> After each open, the gossip node reports every visible entry. Rows that it did not report
%%% are deleted. The table is never emptied, so readers see no gap. Each open begins an <em>epoch</em>, which
%%% identifies stale replies and timers.
%%%
%%% <b>Ready.</b> A restarted node must receive its own earlier writes before it accepts new ones. `ready' says
%%% that it has, or that 2 s have passed. It can come in any phase up to `syncing'.
%%%
%%% <b>Doubt.</b> A restarted gossip node may have lost entries that only the table still has. Such rows stay
%%% while other nodes may supply them, and are then written back, or <em>recalled</em>. After a long isolation
%%% that applies only if the map has no entries of other nodes. With `prune_on_peer_down' nothing is recalled,
%%% because the table does not record the writers.
%%%
%%% <b>File.</b> A map with `persist' keeps working while its file cannot be read, with the entries of other
%%% nodes and new local writes.
-module(barrel_p2p_map_life).

%% API
-export([new/2, handle_event/3]).
-export([epoch/1, open_result/1, writes/1, replay/1, is_opening/1, is_settled/1, has_replica/1]).

-export_type([life/0, event/0, effect/0, rows/0, isolation/0]).

-type sync() :: syncing | ready.
-type phase() ::
    {opening | replaying | sorting, sync()}
    | {failed, Reason :: atom()}
    | syncing
    | confirming
    | recalling
    | current
    | closing
    | closed.
%% `absent': the map has no file until the gossip node restarts. Without `persist' the file is `read'.
-type file() :: reading | unreadable | {absent, {disk, binary()}} | read.
%% `isolated': this node saw no other member for longer than `tombstone_ttl_ms'.
-type isolation() :: isolated | in_touch.
-type doubt() :: none | {awaited, Epoch :: pos_integer(), isolation()} | {overdue, isolation()}.
%% Whether the table has rows that the replay has not reported.
-type rows() :: all_reported | unreported.

-record(life, {
    phase = {opening, syncing} :: phase(),
    epoch = 0 :: non_neg_integer(),
    file :: file(),
    %% outlasts further opens, until the phase is `current'
    doubt = none :: doubt(),
    overdue_rows :: recall | delete
}).

-opaque life() :: #life{}.

-type event() ::
    open
    | {restarted, isolation()}
    | {opened, ok | {error, term()}}
    | replayed
    | sorted
    | ready
    | {confirmed, Epoch :: pos_integer()}
    | recalled
    | {file, unreadable | loaded}
    | close
    | {closed, ok | failed}.

%% `await_confirmation' asks for the event `confirmed'. `finish_replay' deletes the unreported rows. With
%% `settled', the table shows the writes of earlier epochs.
-type effect() ::
    open
    | {retry_open, busy | failed}
    | {log_open_error, Reason :: term()}
    | begin_replay
    | mark_file_read
    | await_confirmation
    | {recall, isolation()}
    | finish_replay
    | settled
    | {unexpected, event()}.

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns the machine of a new process. Its first event is `open'.
-spec new(File :: reading | read, OverdueRows :: recall | delete) -> life().
new(File, OverdueRows) ->
    #life{file = File, overdue_rows = OverdueRows}.

%% @doc Applies an event. The driver drops those that answer a request of an earlier epoch.
-spec handle_event(event(), rows(), life()) -> {[effect()], life()}.
handle_event({file, unreadable}, _Rows, #life{file = {absent, _}} = Life) ->
    {[], Life};
handle_event({file, unreadable}, _Rows, Life) ->
    {[], Life#life{file = unreadable}};
handle_event({file, loaded}, _Rows, #life{file = read} = Life) ->
    {[], Life};
handle_event({file, loaded}, _Rows, Life) ->
    finish_read(Life#life{file = reading});
handle_event({restarted, Isolation}, Rows, #life{doubt = Doubt} = Life) ->
    {Effects, #life{epoch = Epoch} = Next} = handle_event(open, Rows, Life),
    {Effects ++ [await_confirmation], Next#life{doubt = {awaited, Epoch, add_isolation(Isolation, Doubt)}}};
handle_event({confirmed, Epoch}, Rows, #life{doubt = {awaited, Epoch, Isolation}} = Life) ->
    Overdue = Life#life{doubt = {overdue, Isolation}},
    case Life#life.phase of
        confirming -> settle(Rows, Overdue);
        _ -> {[], Overdue}
    end;
handle_event({confirmed, _OtherEpoch}, _Rows, Life) ->
    {[], Life};
handle_event(close, _Rows, Life) ->
    {[], Life#life{phase = closing}};
handle_event({closed, ok}, _Rows, Life) ->
    {[], Life#life{phase = closed}};
handle_event({closed, failed}, _Rows, Life) ->
    open(Life);
handle_event(Event, Rows, #life{phase = Phase} = Life) ->
    handle_phase(Phase, Event, Rows, Life).

-spec epoch(life()) -> non_neg_integer().
epoch(#life{epoch = Epoch}) ->
    Epoch.

%% @doc The result of opening the map. It waits until the table has the entries of a readable file.
-spec open_result(life()) -> waiting | ok | {error, term()}.
open_result(#life{phase = {opening, _}}) -> waiting;
open_result(#life{phase = closing}) -> waiting;
open_result(#life{phase = closed}) -> {error, no_such_map};
open_result(#life{phase = {failed, Reason}}) -> {error, Reason};
open_result(#life{file = reading}) -> waiting;
open_result(#life{file = {absent, Reason}}) -> {error, Reason};
open_result(#life{}) -> ok.

%% @doc What happens to a write. With `request' the table may differ from the gossip node, which must answer.
-spec writes(life()) -> accept | request | hold | {refuse, Reason :: atom()}.
writes(#life{phase = current}) -> accept;
writes(#life{phase = Phase}) when Phase =:= confirming; Phase =:= recalling -> request;
writes(#life{phase = {Phase, ready}}) when Phase =:= replaying; Phase =:= sorting -> request;
writes(#life{phase = {failed, Reason}}) -> {refuse, Reason};
writes(#life{phase = closed}) -> {refuse, no_such_map};
writes(#life{}) -> hold.

%% @doc How far the replay is. `sorting': all entries were reported, but some keys are undecided.
-spec replay(life()) -> pending | sorting | done.
replay(#life{phase = {sorting, _}}) -> sorting;
replay(#life{phase = syncing}) -> done;
replay(Life) ->
    case is_settled(Life) of
        true -> done;
        false -> pending
    end.

%% @doc Whether a replay is yet to begin. It repeats the changes that arrive until then.
-spec is_opening(life()) -> boolean().
is_opening(#life{phase = {opening, _}}) -> true;
is_opening(#life{}) -> false.

%% @doc Whether this epoch has had the effect `settled'.
-spec is_settled(life()) -> boolean().
is_settled(#life{phase = Phase}) ->
    Phase =:= current orelse Phase =:= confirming orelse Phase =:= recalling.

%% @doc Whether the gossip node has the map open, or is expected to.
-spec has_replica(life()) -> boolean().
has_replica(#life{phase = {failed, _}}) -> false;
has_replica(#life{phase = Phase}) -> Phase =/= closed.

%%%===================================================================
%%% Phases
%%%===================================================================

handle_phase(Phase, _Event, _Rows, Life) when Phase =:= closing; Phase =:= closed ->
    {[], Life};
handle_phase(_Phase, open, _Rows, Life) ->
    open(Life);
handle_phase({opening, Sync}, {opened, ok}, _Rows, Life) ->
    {[begin_replay], Life#life{phase = {replaying, Sync}}};
handle_phase({opening, Sync}, {opened, {error, {disk, _} = Reason}}, _Rows, Life) ->
    {[{log_open_error, Reason}, begin_replay], Life#life{phase = {replaying, Sync}, file = {absent, Reason}}};
%% `restarted' follows
handle_phase({opening, _}, {opened, {error, closed}}, _Rows, Life) ->
    {[], Life};
handle_phase({opening, _}, {opened, {error, busy}}, _Rows, Life) ->
    {[{retry_open, busy}], Life};
handle_phase({opening, _}, {opened, {error, Reason}}, _Rows, Life) ->
    {[{log_open_error, Reason}, {retry_open, failed}], Life#life{phase = {failed, Reason}}};
handle_phase({replaying, Sync}, replayed, _Rows, Life) ->
    {[], Life#life{phase = {sorting, Sync}}};
handle_phase({sorting, syncing}, sorted, _Rows, Life) ->
    finish_read(Life#life{phase = syncing});
handle_phase({sorting, ready}, sorted, Rows, Life) ->
    {Read, Sorted} = finish_read(Life#life{phase = syncing}),
    {Settled, Next} = settle(Rows, Sorted),
    {Read ++ Settled, Next};
handle_phase({Phase, syncing}, ready, _Rows, Life) ->
    {[], Life#life{phase = {Phase, ready}}};
handle_phase(syncing, ready, Rows, Life) ->
    settle(Rows, Life);
%% each open causes the event, also one of an earlier epoch
handle_phase(_Phase, ready, _Rows, Life) ->
    {[], Life};
handle_phase(recalling, recalled, _Rows, Life) ->
    become_current(Life);
handle_phase(_Phase, Event, _Rows, Life) ->
    {[{unexpected, Event}], Life}.

open(#life{epoch = Epoch, file = File} = Life) ->
    {[open], Life#life{phase = {opening, syncing}, epoch = Epoch + 1, file = reopen_file(File)}}.

reopen_file(read) -> read;
reopen_file(_File) -> reading.

finish_read(#life{file = File} = Life) ->
    case {File, replay(Life)} of
        {reading, done} -> {[mark_file_read], Life#life{file = read}};
        {_, _} -> {[], Life}
    end.

settle(unreported, #life{doubt = {awaited, _, _}} = Life) ->
    {[settled], Life#life{phase = confirming}};
settle(unreported, #life{doubt = {overdue, Isolation}, overdue_rows = recall} = Life) ->
    {[settled, {recall, Isolation}], Life#life{phase = recalling}};
settle(_Rows, Life) ->
    become_current(Life).

become_current(Life) ->
    {[finish_replay, settled], Life#life{phase = current, doubt = none}}.

%% An earlier isolation still counts while its rows are in doubt.
add_isolation(_Isolation, {awaited, _, isolated}) -> isolated;
add_isolation(_Isolation, {overdue, isolated}) -> isolated;
add_isolation(Isolation, _Doubt) -> Isolation.
