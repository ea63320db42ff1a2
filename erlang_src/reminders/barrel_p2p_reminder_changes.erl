%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Brings the change of an existing reminder to the nodes that could otherwise fire its former
%%% version. The functions block the caller.
%%%
%%% Any member may have a reminder that this node has not received, and any member may come to own its
%%% key. So a cancellation asks all members for the key, removes what they have, and waits until they
%%% have the removal. An <em>absent</em> member has not done so, and its VM may still run.
%%%
%%% ```
%%% absent members   the cancellation is confirmed
%%% none             yes
%%% one              if it is unreachable, the reminder was found, and the quorum of its queue has
%%%                  the removal. That member then begins no run without fetching the removal
%%% several          no: they may have both copies of a newer reminder with this key
%%% '''
-module(barrel_p2p_reminder_changes).

%% API
-export([cancel/3, confirm/1, confirm_retry/2]).

-export_type([unconfirmed/0]).

-type queue() :: barrel_p2p_reminder_store:queue().
-type fence() :: barrel_p2p_fences:fence().
-type unconfirmed() ::
    {unconfirmed, no_quorum | {no_answer, [node(), ...]} | timeout | not_listening | not_started}.

-record(cancel, {
    queue :: queue(),
    key :: term(),
    %% the fences that were found on any node, and those of them that this node has removed itself
    found = [] :: [fence()],
    removed = [] :: [fence()],
    %% the members that have the removal, and store reminders
    informed = [] :: [node()],
    absent = [] :: [node()],
    %% the first error of a local removal
    result = ok :: ok | {error, term()}
}).

%% For this long a cancellation asks a silent member again. Until then it has usually answered, left,
%% or become unreachable, which takes about 8.5 s after the loss of its machine.
-define(CANCEL_MS, 10000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Removes the reminders of a normalized key, of which this node has the fences `Local'. Further
%% errors are those of {@link barrel_p2p_map:remove/2}.
-spec cancel(queue(), Key :: term(), Local :: [fence()]) -> ok | {error, unconfirmed() | term()}.
cancel(Queue, Key, Local) ->
    First = remove_locally(Local, #cancel{queue = Queue, key = Key}),
    Cancel = barrel_p2p_backoff:poll(fun ask_members/1, First, barrel_p2p_time:deadline(?CANCEL_MS)),
    case {Cancel#cancel.result, barrel_p2p_reminder_copies:works_alone()} of
        {ok, false} -> confirm_cancel(Cancel);
        {Result, _} -> Result
    end.

%% @doc Waits until the reachable members have the writes of this node, and checks that they are the
%% majority. The other side of a netsplit then begins nothing that needs a quorum.
-spec confirm(barrel_p2p_time:deadline()) -> ok | {error, unconfirmed()}.
confirm(Deadline) ->
    case barrel_p2p_reminder_copies:works_alone() of
        true -> ok;
        false -> barrel_p2p_backoff:poll(fun() -> try_confirm(Deadline) end, Deadline)
    end.

try_confirm(Deadline) ->
    Silent = barrel_p2p_reminder_peers:send_writes(barrel_p2p_directory:members(), Deadline),
    case {lists:filter(fun barrel_p2p_directory:is_member/1, Silent), barrel_p2p_voters:standing()} of
        {[], majority} -> {done, ok};
        {[], _HalfOrMinority} -> {done, {error, {unconfirmed, no_quorum}}};
        {Reachable, _} -> {again, {error, {unconfirmed, {no_answer, Reachable}}}}
    end.

%% @doc Like {@link confirm/1}, but needs no majority if the workers of the queue run its jobs without one.
-spec confirm_retry(queue(), barrel_p2p_time:deadline()) -> ok | {error, unconfirmed()}.
confirm_retry(Queue, Deadline) ->
    case confirm(Deadline) of
        {error, {unconfirmed, no_quorum}} = Error ->
            case list_quorums([node() | barrel_p2p_directory:members()], Queue) of
                [none] -> ok;
                _NoWorkerOrQuorum -> Error
            end;
        Result ->
            Result
    end.

%%%===================================================================
%%% Removing
%%%===================================================================

ask_members(#cancel{queue = Queue, key = Key} = Before) ->
    Members = barrel_p2p_directory:members(),
    Unasked = barrel_p2p_voters:unreachable() -- Members,
    {Found, Silent} = barrel_p2p_reminder_peers:ask_fences(Members, Queue, Key),
    {Unchanged, Cancel} = remove_found(Found, Before),
    Answered = [Node || {Node, _Fences} <- Found],
    Behind = barrel_p2p_reminder_peers:send_writes(Answered, infinity),
    Absent = list_absent(Unasked ++ Silent ++ Unchanged ++ Behind),
    Next = Cancel#cancel{informed = Answered -- (Unchanged ++ Behind), absent = Absent},
    case lists:any(fun barrel_p2p_directory:is_member/1, Absent) of
        true -> {again, Next};
        false -> {done, Next}
    end.

%% A removal follows the fetch of its entry, so that the mark of this node covers both. An entry that
%% waits for the clock of this node cannot be fetched, and is removed on the nodes that have it.
%% Returns those on which that has failed.
remove_found(Found, #cancel{queue = Queue, key = Key, removed = Removed} = Cancel) ->
    Unseen = [{Node, Fences -- Removed} || {Node, Fences} <- Found, Fences -- Removed =/= []],
    All = lists:usort(lists:append([Fences || {_Node, Fences} <- Unseen])),
    Fetched = fetch_fences([Node || {Node, _Fences} <- Unseen], Queue, Key),
    {Here, Elsewhere} = lists:partition(fun(Fence) -> lists:member(Fence, Fetched) end, All),
    Next = remove_locally(Here, Cancel#cancel{found = All ++ Cancel#cancel.found}),
    Holders = [Node || {Node, Fences} <- Unseen, Fences -- Here =/= []],
    MapKeys = barrel_p2p_reminder_store:map_keys(Queue, Key, Elsewhere),
    {barrel_p2p_reminder_peers:remove(Holders, MapKeys), Next}.

fetch_fences([], _Queue, _Key) ->
    [];
fetch_fences(Nodes, Queue, Key) ->
    _ = barrel_p2p_reminder_peers:fetch(Nodes),
    case barrel_p2p_reminder_server:find(Queue, Key) of
        {ok, Fences, _IsPending} -> Fences;
        {error, _} -> []
    end.

remove_locally(Fences, #cancel{queue = Queue, key = Key, found = Found, removed = Removed} = Cancel) ->
    Remove = fun(MapKey, Earlier) ->
        case {Earlier, barrel_p2p_map:remove(barrel_p2p_reminder_store:map(), MapKey)} of
            {ok, Result} -> Result;
            {Error, _} -> Error
        end
    end,
    MapKeys = barrel_p2p_reminder_store:map_keys(Queue, Key, Fences),
    Result = lists:foldl(Remove, Cancel#cancel.result, MapKeys),
    Cancel#cancel{found = Fences ++ Found, removed = Fences ++ Removed, result = Result}.

%% A node that has left or ended fetches the reminders before it fires again.
list_absent([]) ->
    [];
list_absent(Nodes) ->
    Known = barrel_p2p_directory:members() ++ barrel_p2p_voters:unreachable(),
    Ended = [Node || {Node, _Incarnation, _Since} <- barrel_p2p_deaths:of_unreachable()],
    [Node || Node <- lists:usort(Nodes), lists:member(Node, Known), not lists:member(Node, Ended)].

%%%===================================================================
%%% Confirming
%%%===================================================================

%% A node whose contacts are silent does not know the members.
confirm_cancel(#cancel{absent = [], informed = []}) ->
    case barrel_p2p_reminder_copies:is_joining() of
        true -> {error, {unconfirmed, no_quorum}};
        false -> ok
    end;
confirm_cancel(#cancel{absent = []} = Cancel) ->
    await_second_disk(Cancel);
confirm_cancel(#cancel{absent = [Node], found = [_ | _]} = Cancel) ->
    case is_excluded(Node, Cancel) of
        true -> await_second_disk(Cancel);
        false -> explain([Node])
    end;
confirm_cancel(#cancel{absent = Absent}) ->
    explain(Absent).

explain(Absent) ->
    case barrel_p2p_voters:has_majority_without(Absent) of
        true -> {error, {unconfirmed, {no_answer, Absent}}};
        false -> {error, {unconfirmed, no_quorum}}
    end.

%% The confirmations of an unreachable node have expired. One that is back may have got a new one
%% before the quorum had the removal.
is_excluded(Node, #cancel{queue = Queue, informed = Informed}) ->
    not barrel_p2p_directory:is_member(Node) andalso
        has_quorum(list_quorums([node() | Informed], Queue)) andalso
        not barrel_p2p_directory:is_member(Node).

has_quorum([Quorum]) ->
    is_exclusive(Quorum) andalso barrel_p2p_job_quorum:is_reachable(Quorum) andalso
        barrel_p2p_job_quorum:confirm(Quorum) =/= {error, no_quorum};
has_quorum(_NoWorkerOrMixed) ->
    false.

is_exclusive(none) -> false;
is_exclusive(majority) -> true;
is_exclusive(Size) -> 2 * Size > length(barrel_p2p_voter_names:list()).

%% A node of the previous release does not report the quorum of its worker.
list_quorums(Nodes, Queue) ->
    ReplyMs = barrel_p2p_reminder_peers:reply_ms(),
    Replies = barrel_p2p_remote:multicall(Nodes, barrel_p2p_reminder_server, counts, [], ReplyMs),
    lists:usort([
        maps:get(Queue, maps:get(quorums, Counts, #{}), none)
     || {ok, #{queues := #{Queue := _}} = Counts} <- Replies
    ]).

%% The other members have the removal only in memory, and a cold start may do without this disk.
await_second_disk(#cancel{removed = [_ | _] = Removed, informed = [_ | _]} = Cancel) ->
    Id = {Cancel#cancel.queue, Cancel#cancel.key, lists:max(Removed)},
    barrel_p2p_reminder_copies:await(barrel_p2p_reminder_store:new_wait(Id, 2, ?CANCEL_MS), default);
await_second_disk(#cancel{}) ->
    ok.
