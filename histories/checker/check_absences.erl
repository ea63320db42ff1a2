%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc What a side knows of a VM that it no longer reaches: whether it has ended, and whether it was
%%% departing. {@link check_voters} derives from that what the voters may do, and what they must do.
-module(check_absences).

%% What the side can know
-export([has_ended/2, may_have_departed/2]).
%% What it surely knows
-export([has_evidence/3, has_departed/2, has_left/2, has_seen/2]).

-export_type([sighting/0]).

-include("check.hrl").

-type history() :: check_history:history().
%% A VM, and until when the side has reached it.
-type sighting() :: {Last :: integer(), #life{}}.

-define(SILENCES, [cut, pair_cut, bridged_cut, blip, pause, skip, token, clock]).

-spec has_ended(sighting(), Ms :: integer()) -> boolean().
has_ended({_Last, #life{to = Exit}}, Ms) ->
    Exit =< Ms.

%% @doc A VM whose own packets pass a cut may still announce its departure.
-spec may_have_departed(sighting(), history()) -> boolean().
may_have_departed({Last, #life{host = Host, to = Exit} = Life}, History) ->
    Cuts = check_timeline:find([cut], Last, Last, History),
    HeardUntil = [min(Healed, Exit) || #fault{to = Healed} = Cut <- Cuts, can_send(Host, Cut, History)],
    lists:any(fun(Ms) -> check_timeline:is_departing(Life, Ms - 1) end, [Last | HeardUntil]).

can_send(Host, #fault{hosts = Hosts, from = From}, #history{entries = Entries}) ->
    Verb =
        case lists:member(Host, Hosts) of
            true -> deaf;
            false -> mute
        end,
    lists:member({From, 0, {did, Verb, Hosts}}, Entries).

%% @doc Whether these VMs have evidence of the end of another: its host has refused their packets.
-spec has_evidence(sighting(), [#life{}], history()) -> boolean().
has_evidence({Last, #life{to = Exit}} = Sighting, Lives, History) ->
    Exit =:= Last andalso has_seen(Sighting, Lives) andalso
        not check_timeline:had([bad_line | ?SILENCES], Last - ?MERGE_MS, Last + ?FAILOVER_MS, History).

%% @doc Whether the VM has had the time to announce its departure.
-spec has_departed(sighting(), history()) -> boolean().
has_departed({Last, #life{version = Version, leaves = Leaves}} = Sighting, History) ->
    Version =/= released andalso
        (Leaves + ?SPREAD_MS =< Last orelse has_left(Sighting, History)) andalso
        not check_timeline:had(?SILENCES, Leaves - ?MERGE_MS, min(Leaves + ?SPREAD_MS, Last) - 1, History).

%% @doc Whether the side has seen the VM finish its stop.
-spec has_left(sighting(), history()) -> boolean().
has_left({Last, #life{host = Host, stops = Stops, to = Exit}}, History) ->
    Exit =:= Last andalso Stops < Exit andalso
        not check_timeline:had([kill, drained_kill], [Host], Exit, Exit, History).

%% @doc Whether some of these VMs have worked beside another one, and the rest have new disks.
-spec has_seen(sighting(), [#life{}]) -> boolean().
has_seen({Last, _Life}, Lives) ->
    {Witnesses, Later} = lists:partition(fun(#life{ready = Ready}) -> Ready =< Last end, Lives),
    Witnesses =/= [] andalso lists:all(fun(#life{has_new_disk = IsNew}) -> IsNew end, Later).
