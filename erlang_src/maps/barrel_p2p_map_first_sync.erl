%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Runs and awaits the first sync of a map. The functions run in the caller.
%%%
%%% A first sync does not end while a member that is up has entries that this node lacks, nor when a
%%% member becomes unreachable in the transfer. Any member that has had its own first sync can replace
%%% a replica that does not answer.
-module(barrel_p2p_map_first_sync).

%% API
-export([run/3, tolerate_silence/1, await/2]).

%% Each attempt at a limit transfers entries that are then refused.
-define(REFUSED_PAUSE_MS, 3000).
%% The members, besides the neighbours, that are asked to replace a replica that does not answer.
-define(MAX_OTHERS, 3).
%% A member to which a lost source has sent everything ends its own first sync in this time.
-define(REPLACE_AFTER_MS, 500).
%% A source that has restarted announces the map only when it has read its file.
-define(GIVE_UP_AFTER_MS, 5000).
%% A first sync without a transfer ends within this time.
-define(PARTIAL_MS, 1000).
%% The limits of the interval between two searches for the source of an expected map.
-define(EXPECTED_PAUSES, {50, 1000}).
-define(REPLY_MS, 5000).

%% @doc Returns when the table has the entries of the cluster, or no other member keeps the map. It may
%% also return when the epoch of {@link barrel_p2p_lifecycle} has ended.
-spec run(barrel_p2p_map:name(), barrel_p2p_map:options(), Epoch :: {ok, pos_integer()}) -> ok.
run(Name, Options, Epoch) ->
    ok = await_sources(Name, Options, Epoch),
    ok = catch_up(Name, Epoch),
    case barrel_p2p_lifecycle:epoch() of
        Epoch -> barrel_p2p_map_expected:remove(barrel_p2p_map_sup:id(Name));
        _ -> ok
    end.

await_sources(Name, #{persist := true} = Options, Epoch) ->
    ok = barrel_p2p_map_goal:await_replica(barrel_p2p_map_sup:id(Name)),
    _ = barrel_p2p_spawn:linked(fun() -> mark_if_slow(Name) end),
    case Options of
        %% fences follow the clock, and every member opens the reminders by itself
        #{internal := true} -> ok;
        #{} -> await_expected(Name, Epoch, barrel_p2p_time:deadline(?GIVE_UP_AFTER_MS))
    end;
await_sources(_Name, #{}, _Epoch) ->
    ok.

await_expected(Name, Epoch, ReportAt) ->
    Check = fun(ok) ->
        case barrel_p2p_lifecycle:epoch() =:= Epoch andalso lacks_source(Name) of
            true -> {again, maybe_report_wait(barrel_p2p_time:time_left(ReportAt), Name)};
            false -> {done, ok}
        end
    end,
    barrel_p2p_backoff:poll(Check, ok, ?EXPECTED_PAUSES, infinity).

%% A keeper that has only loaded the map sends its entries, but is no synced member.
lacks_source(Name) ->
    Map = barrel_p2p_map_sup:id(Name),
    barrel_p2p_map_unfetched:awaits_keepers(Name) andalso
        barrel_p2p_map_expected:is_expected(Map) andalso
        not tolerates_silence(Name) andalso
        synced_members(Name) =:= [] andalso
        not barrel_p2p_map_expected:has_arrived(Map).

maybe_report_wait(0, Name) ->
    Map = barrel_p2p_map_sup:id(Name),
    case barrel_p2p_map_goal:pursue(Map, barrel_p2p_map_goal:new_ticket(), catch_up, infinity) of
        HasSource when HasSource =:= fetching; HasSource =:= refused -> ok;
        _ -> barrel_p2p_map_limits:report(Name, source_awaited)
    end;
maybe_report_wait(_MsLeft, _Name) ->
    ok.

mark_if_slow(Name) ->
    Deadline = barrel_p2p_time:deadline(?PARTIAL_MS),
    case barrel_p2p_map_unfetched:is_unfetched(Name) andalso await(Name, Deadline) of
        {error, Reason} when Reason =/= no_such_map -> barrel_p2p_map_unfetched:mark_partial(Name);
        _ -> ok
    end.

%% @doc Lets the first sync of a map end, after a warning, if its replicas stay silent or have gone.
-spec tolerate_silence(barrel_p2p_map:name()) -> ok.
tolerate_silence(Name) ->
    barrel_p2p_map_sup:set_note(Name, tolerates_silence, true).

tolerates_silence(Name) ->
    barrel_p2p_mode:is_development() orelse
        barrel_p2p_map_sup:find_note(Name, tolerates_silence) =:= {ok, true}.

catch_up(Name, Epoch) ->
    catch_up(Name, Epoch, barrel_p2p_map_goal:new_ticket(), ?REPLACE_AFTER_MS).

catch_up(Name, Epoch, Ticket, GraceMs) ->
    Result = barrel_p2p_map_goal:first_sync(barrel_p2p_map_sup:id(Name), Ticket, GraceMs),
    case {Result, barrel_p2p_lifecycle:epoch()} of
        {refused, Epoch} ->
            ok = pause_after_refusal(Name),
            catch_up(Name, Epoch);
        {cut_off, Epoch} ->
            case barrel_p2p_map_goal:await_keeper(barrel_p2p_map_sup:id(Name)) of
                ok -> catch_up(Name, Epoch);
                silent -> keep_waiting(silent, Name, Epoch, barrel_p2p_map_goal:new_ticket())
            end;
        {source_lost, Epoch} when GraceMs =:= ?GIVE_UP_AFTER_MS ->
            handle_lost_source(Name, Epoch, Ticket);
        {Cause, Epoch} when Cause =/= ok ->
            case lists:any(fun(Node) -> fetch_from(Node, Name) end, synced_members(Name)) of
                true -> forget_sources(Name, Ticket);
                false -> keep_waiting(Cause, Name, Epoch, Ticket)
            end;
        _ ->
            ok
    end.

%% Writes that build on a part of the entries would replace the others when their disk returns.
handle_lost_source(Name, Epoch, Ticket) ->
    case barrel_p2p_map_unfetched:is_unfetched(Name) andalso not tolerates_silence(Name) of
        true ->
            ok = barrel_p2p_map_limits:report(Name, source_awaited),
            catch_up(Name, Epoch, Ticket, ?REPLACE_AFTER_MS);
        false ->
            ok = barrel_p2p_map_limits:report(Name, source_lost),
            forget_sources(Name, Ticket)
    end.

keep_waiting(source_lost, Name, Epoch, Ticket) ->
    catch_up(Name, Epoch, Ticket, ?GIVE_UP_AFTER_MS);
keep_waiting(silent, Name, Epoch, Ticket) ->
    ok = barrel_p2p_map_limits:report(Name, silent),
    case tolerates_silence(Name) of
        true -> forget_sources(Name, Ticket);
        false -> catch_up(Name, Epoch, Ticket, ?REPLACE_AFTER_MS)
    end.

forget_sources(Name, Ticket) ->
    _ = barrel_p2p_map_goal:await(barrel_p2p_map_sup:id(Name), Ticket, forget_sources, infinity),
    ok.

%% The gossip node reports a limit of the map itself within the pause. Without one, the directory or
%% the registry has refused what may announce a replica. Those have their own log entries and findings.
pause_after_refusal(Name) ->
    Before = barrel_p2p_map_limits:current(Name),
    timer:sleep(?REFUSED_PAUSE_MS),
    case Before ++ barrel_p2p_map_limits:current(Name) of
        [] -> barrel_p2p_map_sup:set_note(Name, no_replicas, barrel_p2p_time:deadline(2 * ?REFUSED_PAUSE_MS));
        _ -> ok
    end.

synced_members(Name) ->
    {Neighbours, _Passive} = barrel_p2p_gossip:views(),
    Others = barrel_p2p_directory:members() -- Neighbours,
    Shuffled = lists:sort([{rand:uniform(), Node} || Node <- Others]),
    Nodes = Neighbours ++ [Node || {_, Node} <- lists:sublist(Shuffled, ?MAX_OTHERS)],
    Replies = barrel_p2p_remote:multicall(Nodes, barrel_p2p_map_mark, is_synced, [Name], ?REPLY_MS),
    [Node || {Node, {ok, true}} <- lists:zip(Nodes, Replies)].

fetch_from(Node, Name) ->
    case barrel_p2p_map_mark:fetch({map, Name}, [Node], ?REPLY_MS, infinity) of
        [{ok, _}] -> true;
        [{error, _}] -> false
    end.

%% @doc See {@link barrel_p2p_map:await/2}.
-spec await(barrel_p2p_map:name(), barrel_p2p_time:deadline()) ->
    ok | {error, barrel_p2p_map:await_error()}.
await(Name, Deadline) ->
    Check = fun() ->
        case status(Name) of
            syncing -> {again, {error, timeout}};
            Result -> {done, Result}
        end
    end,
    barrel_p2p_backoff:poll(Check, Deadline).

status(Name) ->
    IsSynced = barrel_p2p_map_mark:is_synced(Name),
    case {barrel_p2p_map_sup:find_table(Name), barrel_p2p_map_limits:current(Name)} of
        {error, _} -> {error, no_such_map};
        {_, [Limit | _]} -> {error, {limit, Limit}};
        {{ok, _, read}, []} when IsSynced -> ok;
        {{ok, _, {unreadable, Cause}}, []} when IsSynced -> {error, {disk, Cause}};
        _ -> unsynced_status(Name)
    end.

unsynced_status(Name) ->
    Now = barrel_p2p_time:now_ms(),
    case barrel_p2p_map_sup:find_note(Name, no_replicas) of
        {ok, Until} when Now < Until -> {error, {limit, registry}};
        _ -> syncing
    end.
