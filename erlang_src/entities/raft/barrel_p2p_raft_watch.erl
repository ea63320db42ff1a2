%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Follows how long a Raft group has been without a leader, and logs its changes. Runs in the
%%% steward.
-module(barrel_p2p_raft_watch).

%% API
-export([observe/3, is_election_due/4, note_election/1]).
-export([report_failure/3, report_unstored/2, report_retirement/3]).

-export_type([watch/0]).

-type name() :: barrel_p2p_raft:name().
-type status() :: ok | {error, barrel_p2p_raft:unavailable()}.

-record(watch, {
    status = ok :: status(),
    since :: integer(),
    %% when the steward last began an election
    election_at :: integer(),
    logged = ok :: status(),
    rivals = [] :: [node()]
}).

-opaque watch() :: #watch{}.

%% An election, or the start of all nodes, needs no entry.
-define(QUIET_MS, 5000).
%% `ra' holds its own election within this time, unless it still gets heartbeats of the leader's node.
-define(ELECTION_MS, 2000).
%% A server that is too busy to show its log may be the leader, and an election would add to the load.
-define(BUSY_MS, 6000).

%% @doc Records the result of a survey.
-spec observe(name(), barrel_p2p_raft_view:view(), watch() | undefined) -> watch().
observe(Name, View, undefined) ->
    Now = barrel_p2p_time:now_ms(),
    observe(Name, View, #watch{since = Now, election_at = Now});
observe(Name, #{rivals := Rivals} = View, #watch{status = Before} = Watch) ->
    Updated =
        case barrel_p2p_raft_view:status(View) of
            Before -> Watch;
            Status -> Watch#watch{status = Status, since = barrel_p2p_time:now_ms()}
        end,
    log_status(Name, log_rivals(Name, Rivals, Updated)).

%% @doc Whether a server without a leader begins an election now. `ra' begins none in a new group. The
%% servers take turns at random, so that they do not split the votes each time. On slow disks an
%% election takes `ExtraMs' longer, and a new one would depose its winner.
-spec is_election_due(
    barrel_p2p_raft_disk:id(), barrel_p2p_raft_view:view(), ExtraMs :: non_neg_integer(), watch()
) -> boolean().
is_election_due(Id, #{group := [[Id | _] | _], log := #{term := 0}}, _ExtraMs, _Watch) ->
    true;
is_election_due(_Id, View, ExtraMs, #watch{since = Since, election_at = ElectionAt}) ->
    WaitMs =
        case [Node || #{node := Node, health := starting} <- barrel_p2p_raft_view:servers(View)] of
            [] -> ?ELECTION_MS;
            [_ | _] -> ?BUSY_MS
        end,
    DueAt = max(Since + WaitMs, ElectionAt) + ExtraMs,
    barrel_p2p_time:now_ms() > DueAt andalso rand:uniform(2) =:= 1.

%% @doc Records that the steward has begun an election.
-spec note_election(watch()) -> watch().
note_election(Watch) ->
    Watch#watch{election_at = barrel_p2p_time:now_ms()}.

%% @doc Logs a change of the failure of the local server.
-spec report_failure(name(), Before :: Failure, After :: Failure) -> ok when
    Failure :: barrel_p2p_raft:reason() | undefined.
report_failure(_Name, Same, Same) ->
    ok;
report_failure(_Name, {crashed, _}, {crashed, _}) ->
    ok;
report_failure(Name, _Before, undefined) ->
    barrel_p2p_log:report(notice, "the failure of a Raft server has ended", #{group => Name});
report_failure(Name, _Before, Reason) ->
    report(error, "the Raft server of this node does not run", Name, Reason).

%% @doc Logs that a client cannot write which group it knows.
-spec report_unstored(name(), barrel_p2p_raft:reason()) -> ok.
report_unstored(Name, Reason) ->
    report(warning, "the Raft group of this node cannot be kept on disk", Name, Reason).

%% @doc Logs that the disk of this node has left its group.
-spec report_retirement(name(), removed | replaced, LogDir :: binary()) -> ok.
report_retirement(Name, removed, LogDir) ->
    barrel_p2p_log:report(notice, "the disk of this node was removed from its Raft group", #{
        group => Name,
        directory => LogDir,
        remedy => <<"the directory is no longer used, and may be deleted">>
    });
report_retirement(Name, replaced, LogDir) ->
    barrel_p2p_log:report(warning, "a recovery or a restore has replaced the Raft group of this node", #{
        group => Name,
        directory => LogDir,
        effect => <<"updates that only the old servers have are lost; the directory is no longer used">>,
        remedy => <<"if barrel_p2p raft does not list this node, barrel_p2p raft add makes it a server">>
    }).

log_status(_Name, #watch{status = Same, logged = Same} = Watch) ->
    Watch;
log_status(Name, #watch{status = ok} = Watch) ->
    ok = barrel_p2p_log:report(notice, "a Raft group serves requests", #{group => Name}),
    Watch#watch{logged = ok};
log_status(Name, #watch{status = {error, Reason} = Status, since = Since} = Watch) ->
    case barrel_p2p_time:now_ms() - Since >= ?QUIET_MS of
        true ->
            ok = report(warning, "a Raft group serves no requests", Name, Reason),
            Watch#watch{logged = Status};
        false ->
            Watch
    end.

log_rivals(Name, Rivals, #watch{rivals = Logged} = Watch) ->
    case Rivals -- Logged of
        [] ->
            Watch;
        _ ->
            What = "two Raft groups have the same name, so neither serves requests",
            ok = report(error, What, Name, {two_groups, Rivals}),
            Watch#watch{rivals = Rivals}
    end.

report(Level, What, Name, Reason) ->
    {Cause, Remedy} = barrel_p2p_raft_text:explain(Reason),
    barrel_p2p_log:report(Level, What, #{group => Name, cause => Cause, remedy => Remedy}).
