%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc An acknowledged update is in its list, unless its store may lose it in this history. Such a
%%% loss is reported, and for a map `losses' has the update itself. A report alone allows no loss.
%%%
%%% <ul>
%%% <li>Raft loses nothing while most of its servers keep their disks.</li>
%%% <li>A map may lose what was written during a netsplit, or by a minority while the other nodes were
%%% killed. It keeps what was written before and after. With `merge' it loses nothing.</li>
%%% <li>The last release does not merge, and reports only the key.</li>
%%% <li>A state in memory outlasts only orderly events.</li>
%%% <li>A cast may be lost in any fault before it has run.</li>
%%% </ul>
-module(check_losses).

%% API
-export([findings/1, has_lost_raft_majority/2, may_lose_copies/4]).

-include("check.hrl").

-import(check_timeline, [had/4, is_calm/3]).

%% The sides of a netsplit have found each other this long after its repair.
-define(MERGE_MS, 20000).
%% The library tries a cast for this time.
-define(CAST_MS, 30000).

-spec findings(check_history:history()) -> [check_history:finding()].
findings(#history{episodes = Episodes, requests = Requests} = History) ->
    Updates = [
        Request
     || #request{action = Action} = Request <- Requests,
        lists:member(Action, [add, nested_add, cast]),
        check_history:is_acknowledged(Request)
    ],
    judge_episodes(Episodes, Updates, History).

%% A loss belongs to the first episode at whose end the update is missing.
judge_episodes([], _Updates, _History) ->
    [];
judge_episodes([#episode{read = Read} = Episode | Later], Updates, History) ->
    Lists = maps:from_list(check_lists:read_lists(Episode)),
    IsLost = fun(#request{id = Id, subject = List, ended = Ended}) ->
        Ended < Read andalso is_map_key(List, Lists) andalso not lists:member(Id, map_get(List, Lists))
    end,
    {Lost, Kept} = lists:partition(IsLost, Updates),
    Findings = lists:flatmap(fun(Update) -> judge_loss(Update, Episode, History) end, Lost),
    Findings ++ judge_episodes(Later, Kept, History).

judge_loss(#request{subject = {Kind, _}, began = Began} = Update, Episode, History) ->
    Details = check_history:describe(Update),
    case allowance(Update, Episode, History) of
        none ->
            [{{Kind, lost_update}, Began, Details}];
        unnoticeable ->
            [];
        with_report ->
            case is_reported(Update, Episode, History) of
                true -> [];
                false -> [{{Kind, loss_not_reported}, Began, Details}]
            end
    end.

allowance(#request{action = cast, began = Began, ended = Ended} = Cast, Episode, History) ->
    Until = Ended + ?CAST_MS,
    IsSafe = is_calm(Began, Until, History) andalso not had([minority], Began, Until, History),
    case IsSafe orelse Began < Episode#episode.from of
        true -> allowance(Cast#request{action = add}, Episode, History);
        false -> unnoticeable
    end;
allowance(#request{subject = {raft_entities, _}}, Episode, History) ->
    case has_lost_raft_majority(Episode, History) of
        true -> unnoticeable;
        false -> none
    end;
allowance(#request{subject = {map_entities, _}} = Update, Episode, History) ->
    #request{began = Began, ended = Ended} = Update,
    From = Began - ?MERGE_MS,
    To = Ended + ?SPREAD_MS,
    WasSplit = had([netsplit], From, To, History),
    WasMinority = had([minority, outage], Began, To, History),
    WasApart = WasSplit orelse (WasMinority andalso had([kill, cut], Began, To, History)),
    %% a save waits for a second node only if it reaches one
    Copies =
        case WasSplit orelse WasMinority of
            true -> 1;
            false -> history_plan:copies(History#history.plan)
        end,
    Merges = lists:member(merge, map_get(features, History#history.plan)) andalso not has_released(History),
    case may_lose_copies(Copies, Update, Episode, History) of
        true -> unnoticeable;
        false when Merges -> none;
        false when WasApart, Began >= Episode#episode.from -> with_report;
        false -> none
    end;
allowance(#request{began = Began}, #episode{from = From, read = Read}, History) ->
    Since = max(Began, From),
    case {is_calm(Since, Read, History), had([outage], Since, Read, History)} of
        {true, _} -> none;
        {false, true} -> unnoticeable;
        {false, false} -> with_report
    end.

is_reported(#request{subject = {map_entities, Key}, id = Id, began = Began}, #episode{to = To}, History) ->
    Text = iolist_to_binary(io_lib:format("{map_entities,~b}", [Key])),
    Listed = [
        Row
     || {Ms, _, {saw, losses, _, {ok, {ok, Rows}}}} <- History#history.entries,
        Ms =< To,
        #{key := Name} = Row <- Rows,
        Name =:= Text
    ],
    case has_released(History) of
        true ->
            Pattern = ["a state of an entity is lost.*\\Q", Text, "\\E"],
            Later = [Time || #{time := Time} <- Listed, to_world_time(Time) + 1000 >= Began],
            Later =/= [] orelse check_history:is_logged(Pattern, Began, To, History);
        false ->
            Words = [string:lexemes(State, "{}[], ") || #{state := <<State/binary>>} <- Listed],
            lists:member(integer_to_binary(Id), lists:append(Words))
    end;
is_reported(#request{subject = {Kind, _}, began = Began}, #episode{from = From, to = To}, History) ->
    Pattern = ["states? .*(is|are) lost.*\\b", atom_to_list(Kind), "\\b"],
    %% A node that is killed behind a cut can report nothing. Its states were reported when the cut began.
    Cuts = [
        Start
     || #fault{from = Start, to = End} <- check_timeline:find([netsplit], Began, Began, History),
        had([kill], Began, End, History)
    ],
    check_history:is_logged(Pattern, max(lists:min([Began | Cuts]), From), To, History).

has_released(#history{plan = Plan}) ->
    lists:member(released, history_plan:needs(Plan)).

to_world_time(Text) ->
    calendar:rfc3339_to_system_time(binary_to_list(Text), [{unit, millisecond}]) - history_world:epoch_ms().

-spec has_lost_raft_majority(#episode{}, check_history:history()) -> boolean().
has_lost_raft_majority(#episode{from = From, to = To}, #history{plan = Plan} = History) ->
    Servers = history_plan:raft_servers(Plan),
    2 * length(Servers -- list_lost_disks(From, To, History)) < length(Servers).

%% @doc Whether an episode with faults has destroyed as many disks as a write had copies.
-spec may_lose_copies(pos_integer(), #request{}, #episode{}, check_history:history()) -> boolean().
may_lose_copies(Copies, #request{began = Began}, #episode{from = From, read = Read}, History) ->
    Since = max(Began, From),
    length(list_lost_disks(Since, Read, History)) >= Copies andalso not is_calm(Since, Read, History).

list_lost_disks(From, To, History) ->
    lists:usort([Host || #fault{hosts = [Host]} <- check_timeline:find([lost_disk], From, To, History)]).
