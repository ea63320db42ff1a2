%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Has a node whose disk fails <em>yield</em> its work to nodes that can save.
%%%
%%% <pre>
%%%             a write fails              a write succeeds
%%%     sound -----------------> failing ------------------> recovering
%%%       ^                         ^------- a write fails ------+ |
%%%       +--------------------- the hold has passed --------------+
%%% </pre>
%%%
%%% A node yields only while a sound node works. Rings and elections then rank it as a draining
%%% node, so it keeps what no other node runs. Its services, groups and streams need no disk, and stay.
%%%
%%% {@link update/1} runs in {@link barrel_p2p_ring_default}, whose entry carries the health. The
%%% other functions read the table of that process.
-module(barrel_p2p_ring_disk_health).

%% API
-export([is_yielding/0, has_yielded/0, adjust_status/1, list_failing/1]).
%% Internal
-export([update/1, own_facts/0, deadline/0]).
%% Internal, exported for tests
-export([new/0, next/3, is_yielding/1]).

-export_type([health/0]).

%% The first and the longest time for which a disk must work before its node takes work again.
-define(FIRST_HOLD_MS, 10000).
-define(MAX_HOLD_MS, 300000).
%% A failure within this time after a recovery doubles the hold.
-define(RELAPSE_MS, 600000).
%% No event announces the first persistent map.
-define(CHECK_MS, 1000).
%% Not an atom, because a node that has reached `max_remote_atoms' would refuse the entry.
-define(KEY, <<"disk">>).

%% Times are monotonic milliseconds.
-record(health, {
    phase = {sound, always} ::
        {sound, Since :: integer() | always} | failing | {recovering, Until :: integer()},
    hold_ms = ?FIRST_HOLD_MS :: pos_integer(),
    is_yielding = false :: boolean()
}).

-opaque health() :: #health{}.
%% `unused': it fails, but the node has no persistent map, or was started without a writable disk.
-type disk() :: works | fails | unused.

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Whether this node yields its work.
-spec is_yielding() -> boolean().
is_yielding() ->
    is_yielding(read()).

%% @doc Whether this node yields, and each of its named rings has another node for the work.
-spec has_yielded() -> boolean().
has_yielded() ->
    IsNeeded = fun(#{nodes := Nodes}) -> lists:member(node(), Nodes) end,
    is_yielding() andalso not lists:any(IsNeeded, barrel_p2p_rings:list()).

%% @doc Returns the status that this node has in its rings.
-spec adjust_status(barrel_p2p_coordination:status()) -> barrel_p2p_coordination:status().
adjust_status(Status) ->
    case Status =:= active andalso is_yielding() of
        true -> draining;
        false -> Status
    end.

%% @doc Returns the other nodes that cannot confirm a copy of a write to a map.
-spec list_failing(barrel_p2p_map:name()) -> [node()].
list_failing(Map) ->
    case barrel_p2p_map_sup:is_persistent(Map) of
        true -> barrel_p2p_shard:read(failing_disks, []);
        false -> []
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

%% @private Follows the disk, given the entries of all other nodes.
-spec update([{node(), barrel_p2p_roster_entries:entry()}]) -> ok.
update(Entries) ->
    Before = read(),
    Sound = [Node || {Node, #{working := true} = Entry} <- Entries, not is_map_key(?KEY, Entry)],
    Facts = #{disk => read_disk(), successors => Sound -- barrel_p2p_voter_roster:departing()},
    After = next(barrel_p2p_time:now_ms(), Facts, Before),
    Failing = [Node || {Node, #{?KEY := <<"failing">>}} <- Entries],
    ok = barrel_p2p_shard:set_info(#{disk_health => After, failing_disks => Failing}),
    case is_yielding(After) =:= is_yielding(Before) of
        true ->
            ok;
        false ->
            log_change(After),
            barrel_p2p_coordination:refresh()
    end.

%% @private Returns the keys to add to the entry of this node.
-spec own_facts() -> #{binary() => binary()}.
own_facts() ->
    case read() of
        #health{phase = {sound, _}} -> #{};
        #health{phase = failing} -> #{?KEY => <<"failing">>};
        #health{phase = {recovering, _}} -> #{?KEY => <<"recovering">>}
    end.

%% @private Returns when {@link update/1} is due without an event.
-spec deadline() -> barrel_p2p_time:deadline().
deadline() ->
    case {read(), barrel_p2p_map_sup:disk()} of
        {#health{phase = {recovering, Until}}, _} -> Until;
        {_, {error, #{denied := false}}} -> barrel_p2p_time:deadline(?CHECK_MS);
        _ -> infinity
    end.

read() ->
    barrel_p2p_shard:read(disk_health, new()).

read_disk() ->
    case barrel_p2p_map_sup:disk() of
        ok ->
            works;
        {error, #{denied := Denied}} ->
            IsNeeded = lists:any(fun barrel_p2p_map_sup:is_persistent/1, barrel_p2p_map_sup:names()),
            case IsNeeded andalso Denied =:= false of
                true -> fails;
                false -> unused
            end
    end.

log_change(#health{is_yielding = true}) ->
    barrel_p2p_log:report(warning, "this node cannot save, and hands its work to other nodes", #{
        remedy => <<"make room on its disk, or see barrel_p2p doctor; the work then returns">>
    });
log_change(#health{phase = {sound, _}}) ->
    barrel_p2p_log:report(notice, "this node can save, and takes work again", #{});
log_change(#health{}) ->
    barrel_p2p_log:report(warning, "this node takes work again, although its disk has failed", #{
        remedy => <<"make room on its disk, or start a node that can save">>
    }).

%%%===================================================================
%%% The state machine
%%%===================================================================

%% @private
-spec new() -> health().
new() ->
    #health{}.

%% @private
-spec is_yielding(health()) -> boolean().
is_yielding(#health{is_yielding = IsYielding}) ->
    IsYielding.

%% @private A recovering node does not begin to yield, so disks that recover together move no work.
-spec next(Now :: integer(), #{disk := disk(), successors := [node()]}, health()) -> health().
next(Now, #{disk := Disk, successors := Successors}, Before) ->
    After = follow_disk(Disk, Now, Before),
    Wants =
        case After#health.phase of
            {sound, _} -> false;
            failing -> Disk =:= fails;
            {recovering, _} -> is_yielding(Before)
        end,
    After#health{is_yielding = Wants andalso Successors =/= []}.

follow_disk(works, Now, #health{phase = failing, hold_ms = Ms} = Health) ->
    Health#health{phase = {recovering, Now + Ms}};
follow_disk(works, Now, #health{phase = {recovering, Until}} = Health) when Now >= Until ->
    Health#health{phase = {sound, Now}};
follow_disk(works, _Now, Health) ->
    Health;
follow_disk(_Failed, Now, #health{phase = {sound, Since}, hold_ms = Ms} = Health) ->
    case Since =/= always andalso Now - Since < ?RELAPSE_MS of
        true -> Health#health{phase = failing, hold_ms = barrel_p2p_backoff:double(Ms, ?MAX_HOLD_MS)};
        false -> Health#health{phase = failing, hold_ms = ?FIRST_HOLD_MS}
    end;
follow_disk(_Failed, _Now, Health) ->
    Health#health{phase = failing}.
