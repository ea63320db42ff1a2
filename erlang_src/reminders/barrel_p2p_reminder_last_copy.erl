%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Logs the jobs and reminders that no running node has after this one has gone. Runs in the caller.
%%%
%%% A node cannot know whether its directory outlasts it, so the entry says what depends on that.
-module(barrel_p2p_reminder_last_copy).

%% API
-export([report/0]).

-define(MAX_QUEUES, 100).
-define(MAX_KEYS, 20).

%% @doc Logs one entry for each queue that has jobs, and one for the reminders without a queue.
-spec report() -> ok.
report() ->
    lists:foreach(fun report/1, [[] | barrel_p2p_reminder_index:queues(?MAX_QUEUES)]).

report(Queue) ->
    case {barrel_p2p_reminder_index:counts(Queue), Queue} of
        {#{stored := 0}, _} -> ok;
        {#{stored := Count}, []} -> log("reminders", Queue, #{count => Count});
        {#{stored := Count}, _} -> log("jobs", Queue, #{count => Count, queue => Queue})
    end.

log(Kind, Queue, Fields) ->
    Ids = barrel_p2p_reminder_index:earliest({queue, Queue}, any, ?MAX_KEYS),
    What = "no node that stays has these " ++ Kind ++ ", so they are lost unless this disk returns",
    barrel_p2p_log:report(notice, What, Fields#{
        earliest_keys => [barrel_p2p_redact:label(Key) || {_Queue, Key, _Fence} <- Ids],
        dir => barrel_p2p_map_internal:dir(),
        remedy => <<"keep this directory on a volume, and start a node with it; "
            "or start another node before you stop the last one">>
    }).
