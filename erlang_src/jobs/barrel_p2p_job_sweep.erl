%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Removes the recorded starts of jobs that have ended. Runs in {@link barrel_p2p_reminder_server}.
%%%
%%% After a netsplit a start can arrive before its job, which then looks as if it had ended. So the
%%% start of an unreachable VM stays. A VM that is unknown here counts as dead, so a worker asks its
%%% quorum for the jobs before it removes the start of a dead one.
-module(barrel_p2p_job_sweep).

%% API
-export([run/2]).

-type id() :: barrel_p2p_reminder_store:id().

%% @doc Reduces the starts of this VM to the `Open' jobs, and removes the entries of dead VMs whose
%% runs have all ended. Does not block. A write that fails is repeated by a later call.
-spec run(Open :: [id()], PhaseOf) -> empty | not_empty when
    PhaseOf :: fun((barrel_p2p_reminder_store:queue()) -> barrel_p2p_job_starts:phase()).
run(Open, PhaseOf) ->
    case lists:sort(fun is_newer/2, barrel_p2p_job_starts:entries()) of
        [] ->
            empty;
        Entries ->
            Sweep = fun(Entry, Unseen) -> sweep_entry(Entry, Unseen, PhaseOf) end,
            _ = lists:foldl(Sweep, maps:from_keys(Open, []), Entries),
            not_empty
    end.

is_newer({#{entry := A}, _}, {#{entry := B}, _}) ->
    A >= B.

%% A job that is repeated quickly can be open at each sweep, so only its newest start stays.
sweep_entry({#{phase := Phase} = Start, [{{Queue, _, _}, _} | _] = Claims}, Unseen, PhaseOf) ->
    case barrel_p2p_job_deaths:fate(Start, []) of
        own ->
            Kept = [Claim || {Id, _} = Claim <- Claims, is_map_key(Id, Unseen)],
            ok = update_start(Start, {Phase, Claims}, {PhaseOf(Queue), Kept}),
            maps:without([Id || {Id, _} <- Kept], Unseen);
        dead ->
            ok = maybe_remove(Start, Claims, PhaseOf(Queue)),
            Unseen;
        _AliveOrUnreachable ->
            Unseen
    end.

%% Only a running worker knows the quorum of its queue.
maybe_remove(Start, Claims, Phase) ->
    case Phase =:= running andalso have_ended(Claims) of
        true ->
            _ = barrel_p2p_spawn:unlinked(fun() -> remove_confirmed(Start, Claims) end),
            ok;
        false ->
            ok
    end.

remove_confirmed(#{phase := Phase} = Start, [{{Queue, _, _}, _} | _] = Claims) ->
    case barrel_p2p_job_quorum:confirm_for_queue(Queue) =:= ok andalso have_ended(Claims) of
        true -> barrel_p2p_job_starts:update(Start, Phase, []);
        false -> ok
    end.

have_ended(Claims) ->
    IsSynced = barrel_p2p_map_mark:is_synced(barrel_p2p_reminder_store:map()),
    IsSynced andalso not lists:any(fun is_current/1, Claims).

is_current({Id, {Run, _Failed}}) ->
    case barrel_p2p_reminder_store:read(Id) of
        {ok, #{run := Run}} -> true;
        _ -> false
    end.

update_start(_Start, Same, Same) ->
    ok;
update_start(Start, _Before, {Phase, Claims}) ->
    _ = barrel_p2p_spawn:unlinked(barrel_p2p_job_starts, update, [Start, Phase, Claims]),
    ok.
