%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The rules for the histories in a map of entities. Pure; times are seconds of the wall clock.
%%%
%%% A node that finds the map empty while a contact is silent cannot know whether it founds the cluster.
%%% It begins a <em>provisional history</em>, which is named by its time. All other entries belong to the
%%% `established' history.
%%%
%%% <pre>
%%%                  an older history has worked meanwhile
%%%   open ----------------------------------------------------------> yielded
%%%     |
%%%     +------------------------------------------------------------> kept
%%%       the older history has not, or all contacts answer, or a week has passed
%%% </pre>
%%%
%%% A provisional entry has a fence below all real ones, and below those of older histories. So it hides
%%% nothing on a node of any version, even if its writer dies in the middle of the sync.
-module(barrel_p2p_entity_map_rules).

%% API
-export([to_fence/2, initial_fence/1, of_fence/1, rank/2, decide/1, is_expired/2]).

-export_type([history/0, fate/0, fence/0, replica/0, view/0, decision/0]).

-type history() :: established | Begin :: pos_integer().
-type fate() :: open | yielded | kept.
%% The fence in an entry. That of a state which only `init' has made is not positive.
-type fence() :: integer().
-type replica() :: #{
    serves := {history(), ForSeconds :: integer()} | none,
    %% before the entities of that node last started
    served := {history(), Until :: integer()} | none,
    has_silent_contacts := boolean(),
    _ => _
}.
-type view() :: #{
    now := integer(),
    own := replica(),
    others := [replica() | unknown],
    open := [pos_integer()],
    has_established := boolean(),
    is_empty := boolean()
}.
%% `undecided': histories have met, and a node that could decide does not answer.
-type decision() :: {record, pos_integer(), fate()} | {serve, history()} | undecided.

%% A provisional fence has 32 bits that fall with the time of its history, and 24 bits for the time of
%% its tenure, which last nine days. Real fences are above these since the year 2004.
-define(TICK_BITS, 24).
-define(TICK_MS, 50).
-define(LAST_SECOND, (1 bsl 32)).
-define(OPEN_S, (7 * 86400)).
-define(HOUR_S, 3600).
%% A node with a stale disk may serve until it is dialled. Against a history of more than an hour, that
%% includes the longest backoff.
-define(ARRIVAL_S, 10).
-define(LATE_ARRIVAL_S, 120).
-define(ROUNDING_S, 2).

%% @doc Returns the fence with which a tenure writes.
-spec to_fence(history(), Tenure :: barrel_p2p_fences:fence()) -> fence().
to_fence(established, Tenure) ->
    Tenure;
to_fence(Begin, Tenure) ->
    Ticks = max(0, (Tenure bsr 16) - Begin * 1000) div ?TICK_MS,
    ((?LAST_SECOND - Begin) bsl ?TICK_BITS) + min(Ticks, (1 bsl ?TICK_BITS) - 1).

%% @doc Returns the fence for a state that only `init' has made.
-spec initial_fence(history()) -> fence().
initial_fence(established) -> 0;
initial_fence(Begin) -> -Begin.

%% @doc Returns the history of an entry.
-spec of_fence(fence()) -> history().
of_fence(Fence) when Fence < 0 -> -Fence;
of_fence(Fence) when Fence >= 1 bsl 52, Fence < 1 bsl 56 -> ?LAST_SECOND - (Fence bsr ?TICK_BITS);
of_fence(_Fence) -> established.

%% @doc Of the entries of a key, the one with the greatest rank counts.
-spec rank(fence(), FindFate :: fun((history()) -> fate())) -> {0..2, integer(), fence()}.
rank(Fence, _FindFate) when Fence =< 0 ->
    {0, Fence, Fence};
rank(Fence, FindFate) ->
    case of_fence(Fence) of
        established -> {2, Fence, Fence};
        Begin -> rank(FindFate(Begin), Begin, Fence)
    end.

rank(yielded, _Begin, Fence) ->
    {1, Fence, Fence};
rank(open, _Begin, Fence) ->
    {2, Fence, Fence};
rank(kept, Begin, Fence) ->
    Ticks = Fence band ((1 bsl ?TICK_BITS) - 1),
    {2, (Begin * 1000 + Ticks * ?TICK_MS) bsl 16, Fence}.

%% @doc Returns the next step of a node. After `record' it decides again.
-spec decide(view()) -> decision().
decide(#{open := [], own := #{serves := none}, is_empty := true, now := Now} = View) ->
    case has_silent_contacts(View) andalso not is_served(established, View) of
        true -> {record, Now, open};
        false -> {serve, established}
    end;
decide(#{open := []}) ->
    {serve, established};
decide(#{open := Open, has_established := HasEstablished} = View) ->
    [Youngest | Older] = lists:reverse(lists:sort(Open)),
    case HasEstablished orelse is_served(established, View) of
        true -> decide_meeting(Youngest, Older ++ [established], View);
        false when Older =/= [] -> decide_meeting(Youngest, Older, View);
        false -> decide_alone(Youngest, View)
    end.

decide_alone(Begin, #{now := Now, own := #{serves := Serves}, others := Others} = View) ->
    IsInDoubt = has_silent_contacts(View) orelse lists:member(unknown, Others),
    case IsInDoubt andalso not is_expired(Serves, Now) of
        true -> {serve, Begin};
        false -> {record, Begin, kept}
    end.

decide_meeting(Begin, Rivals, #{now := Now, others := Others} = View) ->
    Replicas = list_replicas(View),
    HasWorked = fun(Replica) -> has_worked(Replica, Rivals, Begin, Now) end,
    IsOwn = fun(Replica) -> find_history(Replica) =:= Begin end,
    %% the link has failed again after the sync
    IsApart = Others =:= [] orelse lists:all(IsOwn, Replicas),
    case {lists:any(HasWorked, Replicas), lists:member(unknown, Others), Rivals} of
        {true, _, _} -> {record, Begin, yielded};
        {false, true, _} -> undecided;
        {false, false, _} when IsApart -> {serve, Begin};
        {false, false, [established]} -> {record, Begin, kept};
        {false, false, [Stale | _]} -> {record, Stale, yielded}
    end.

has_worked(#{serves := {History, Seconds}} = Replica, Rivals, Begin, Now) ->
    Works = lists:member(History, Rivals) andalso Seconds >= least_work(Now - Begin),
    Works orelse has_worked(Replica#{serves := none}, Rivals, Begin, Now);
has_worked(#{served := {History, Until}}, Rivals, Begin, _Now) ->
    lists:member(History, Rivals) andalso Until >= Begin;
has_worked(#{served := none}, _Rivals, _Begin, _Now) ->
    false.

least_work(Age) when Age > ?HOUR_S -> ?LATE_ARRIVAL_S;
least_work(Age) -> min(?ARRIVAL_S, Age - ?ROUNDING_S).

find_history(#{serves := {History, _}}) -> History;
find_history(#{served := {History, _}}) -> History;
find_history(#{}) -> none.

is_served(History, View) ->
    lists:member(History, [Served || #{serves := {Served, _}} <- list_replicas(View)]).

has_silent_contacts(View) ->
    lists:any(fun(#{has_silent_contacts := HasSilent}) -> HasSilent end, list_replicas(View)).

list_replicas(#{own := Own, others := Others}) ->
    [Own | lists:filter(fun is_map/1, Others)].

%% @doc Whether the history that a node serves has waited long enough for its contacts. The start of an
%% old disk does not end the wait at once.
-spec is_expired({history(), ForSeconds :: integer()} | none, Now :: integer()) -> boolean().
is_expired({Begin, Seconds}, Now) when is_integer(Begin) ->
    Now - Begin > ?OPEN_S andalso Seconds > ?HOUR_S;
is_expired(_Serves, _Now) ->
    false.
