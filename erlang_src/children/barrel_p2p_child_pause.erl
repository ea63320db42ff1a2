%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Keeps a child whose node has stood still from overwriting its successor in a map.
%%%
%%% While this node has runners, {@link barrel_p2p_ownership} calls {@link sample/0} each second. After a
%%% longer gap, the writes of children wait until other members confirm that no child has a rival. A
%%% writer may run before that server after a pause, so it checks the gap itself.
-module(barrel_p2p_child_pause).

%% API
-export([sample/0, stop/0]).
%% Internal: runs in the writer of a map
-export([check_write/0, with_permission/2]).

-export_type([awake/0, permission/0]).

%% The last sample, and the process that syncs after the last pause.
-type awake() :: {AwakeAt :: barrel_p2p_pause:clocks(), Sync :: pid() | undefined}.
-type permission() :: ok | {until, WallMs :: integer()}.

-define(MAX_WAIT_MS, 15000).
-define(WRITER_POLL_MS, 10).
-define(SYNC_POLL_MS, 100).
%% Each member sees all tenures. Several are asked, because one may have stood still too.
-define(MAX_ASKED, 5).
-define(ASK_MS, 2000).

%% @doc Records that this node runs, and begins a sync if it has stood still.
-spec sample() -> ok.
sample() ->
    Now = barrel_p2p_pause:read_clocks(),
    Sync =
        case barrel_p2p_child_slots:get_awake() of
            undefined ->
                undefined;
            {AwakeAt, Running} ->
                case is_pause(AwakeAt, Now) of
                    true -> start_sync();
                    false -> Running
                end
        end,
    barrel_p2p_child_slots:set_awake({Now, Sync}).

start_sync() ->
    barrel_p2p_spawn:unlinked(fun() -> sync(barrel_p2p_time:deadline(?MAX_WAIT_MS)) end).

%% @doc Ends the samples.
-spec stop() -> ok.
stop() ->
    barrel_p2p_child_slots:set_awake(undefined).

%% @private Waits until the caller may write. The permission of a child ends at the returned time of
%% the wall clock, because the pause may begin while its write is queued.
-spec check_write() -> permission() | {error, superseded}.
check_write() ->
    Now = os:system_time(millisecond),
    case get(?MODULE) of
        {until, WallMs} = Earlier when Now =< WallMs -> Earlier;
        _NoneOrEnded -> request_permission()
    end.

%% @private Lets the writes of a function use an earlier result of {@link check_write/0} while that lasts,
%% also if a rival has appeared since. That is safe only for writes that overwrite no other node's.
-spec with_permission(permission(), fun(() -> Result)) -> Result.
with_permission(Permission, Write) ->
    undefined = put(?MODULE, Permission),
    try
        Write()
    after
        _ = erase(?MODULE)
    end.

request_permission() ->
    case barrel_p2p_child_context:find() of
        {ok, #{flags := Flags}} -> await_access(Flags, barrel_p2p_time:deadline(?MAX_WAIT_MS));
        error -> ok
    end.

await_access(Flags, Deadline) ->
    {_, WallMs} = Now = barrel_p2p_pause:read_clocks(),
    IsSynced = is_synced(Now),
    Access = barrel_p2p_child_context:access(Flags),
    HasAccess = Access =:= open orelse Access =:= won,
    MayWrite = IsSynced andalso HasAccess andalso barrel_p2p_child_context:mark_used(Flags) =:= ok,
    case MayWrite orelse barrel_p2p_time:time_left(Deadline) =:= 0 of
        _ when Access =:= superseded ->
            {error, superseded};
        true ->
            {until, WallMs + barrel_p2p_child_side:pause_ms()};
        false ->
            timer:sleep(?WRITER_POLL_MS),
            await_access(Flags, Deadline)
    end.

is_synced(Now) ->
    case barrel_p2p_child_slots:get_awake() of
        {AwakeAt, Sync} ->
            IsSyncing = is_pid(Sync) andalso is_process_alive(Sync),
            not is_pause(AwakeAt, Now) andalso not IsSyncing;
        undefined ->
            true
    end.

is_pause(Earlier, Later) ->
    barrel_p2p_pause:detect(Earlier, Later, barrel_p2p_child_side:pause_ms()) =/= running.

sync(Deadline) ->
    case barrel_p2p_time:time_left(Deadline) =:= 0 orelse is_confirmed() of
        true ->
            ok;
        false ->
            timer:sleep(?SYNC_POLL_MS),
            sync(Deadline)
    end.

is_confirmed() ->
    Participants = barrel_p2p_voter_roster:participants(),
    Members = [Node || Node <- barrel_p2p_directory:members(), lists:member(Node, Participants)],
    Held = [Slot || {Slot, _} <- barrel_p2p_child_slots:list_runners(), barrel_p2p_child_slots:is_held(Slot)],
    Asked = lists:sublist(Members, ?MAX_ASKED),
    Results =
        barrel_p2p_remote:multicall(Asked, barrel_p2p_ownership, is_sole_holder, [node(), Held], ?ASK_MS),
    barrel_p2p_directory:size() =:= 0 orelse lists:usort([Answer || {ok, Answer} <- Results]) =:= [true].
