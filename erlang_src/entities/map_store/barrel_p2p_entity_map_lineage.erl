%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Which versions of a key count, what a write replaces, and what may be removed. Pure.
%%%
%%% A key is a multi-value register, whose garbage is collected by causal stability. Its versions and
%%% receipts are separate entries of the map, so a replica may get any of them first.
%%%
%%% <pre>
%%%        a receipt names it                 all reachable replicas have its successor
%%%   live ------------------> outdated ------------------------------------------------> removed
%%% </pre>
%%%
%%% <b>No order and no interrupted part of a sync takes the last state of a key from a majority.</b>
%%%
%%% <ol>
%%% <li>A write only adds. Its receipt names what its writer has read, and nothing else.</li>
%%% <li>A quorum removes outdated versions, but only for a successor that a quorum has written. So a
%%% majority that has had such a version always keeps one.</li>
%%% <li>Any other node removes only versions that no quorum has written. It keeps the oldest, unless
%%% the key is deleted.</li>
%%% </ol>
%%%
%%% A writer overwrites the state under its fence, and may return to an earlier one. So a version is
%%% identified by its fence and the <em>stamp</em> of its write in the map, and never by its state.
%%%
%%% A <em>life</em> of a key begins with a deletion, and is named by the time in its marker. Versions of
%%% two lives are never merged. A <em>copy</em> adds no update to its <em>origin</em>. It has the rank of that
%%% version, and yields in silence to a writer that has read it.
-module(barrel_p2p_entity_map_lineage).

%% Reading
-export([classify/1, identify/1, ranking_fence/1, names_all/2, keep_quorum_writes/3]).
%% Writing
-export([list_unread/2, is_among/2, plan_write/4, drop_overtaken_copies/2, sort_out_losers/3, plan_sweep/3]).

-export_type([version/0, versions/0, content/0, receipt/0, id/0, kind/0, sweep/0]).

-type fence() :: barrel_p2p_entity_map_rank:fence().
-type content() :: {state, Saved :: term()} | {deleted, WallMs :: integer()}.
%% A marker has none, because it is never overwritten.
-type stamp() :: barrel_p2p_map_versions:stamp() | none.
%% The receipts of earlier releases have no stamps, and those releases compare only the hash.
-type id() :: {fence(), Hash :: non_neg_integer(), stamp()}.
%% 0 before the first deletion.
-type life() :: WallMs :: integer().
-type receipt() :: #{replaces := [id()], life := life(), origin := id() | none}.
-type version() ::
    #{fence := fence(), stamp := stamp(), content := content(), receipt := receipt() | none}.
%% Each list has the highest fence first. Several `live' versions are a conflict. The `initial' ones
%% were made by `init' alone.
-type versions() :: #{live := [version()], outdated := [version()], initial := [version()]}.
-type kind() :: update | copy.
%% `rewrite': a load must write a new version. `{remove, Successor, Versions, Spent}': `Spent' are
%% versions that stay, and lose only their receipts. `keep': some entries must stay for now.
-type sweep() :: tidy | keep | rewrite | {remove, version(), [version()], [version()]}.

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Sorts the versions of a key by their role.
-spec classify([version()]) -> versions().
classify(Versions) ->
    HighestFirst = lists:sort(fun(#{fence := A}, #{fence := B}) -> A >= B end, Versions),
    {Written, Initial} = lists:partition(fun(#{fence := Fence}) -> Fence > 0 end, HighestFirst),
    Add = fun(Version, {Live, Outdated}) ->
        case is_outdated(Version, Live, Written) of
            true -> {Live, Outdated ++ [Version]};
            false -> {Live ++ [Version], Outdated}
        end
    end,
    {Live, Outdated} = lists:foldl(Add, {[], []}, Written),
    #{live => Live, outdated => Outdated, initial => Initial}.

%% Only a live version outdates a marker. If a state has arrived without its receipt, and was merged
%% with one of the life before, the marker so conflicts with the result.
is_outdated(#{content := {deleted, WallMs}} = Marker, LiveAbove, _All) ->
    Follows = fun(#{fence := Fence} = Later) ->
        %% releases before 0.5.0 have created a deleted key again without seeing its marker
        names_any(Later, [Marker]) orelse life(Later) >= WallMs orelse
            barrel_p2p_entity_map_rank:standing(Fence) =:= unrecorded
    end,
    lists:any(Follows, LiveAbove);
is_outdated(State, LiveAbove, All) ->
    lists:any(fun(Other) -> names_any(Other, [State]) end, All) orelse
        lists:any(fun(Other) -> is_same_copy(Other, State) end, LiveAbove).

%% Two equal updates are a conflict, because only one of them continues.
is_same_copy(#{content := Same} = A, #{content := Same} = B) -> is_same_id(origin(A), origin(B));
is_same_copy(_A, _B) -> false.

%% @doc Returns the name of a version in a receipt.
-spec identify(version()) -> id().
identify(#{fence := Fence, stamp := Stamp, content := {_Kind, Value}}) ->
    {Fence, erlang:phash2(Value, 1 bsl 32), Stamp}.

%% Whether a writer that has read the first version has also read the second. A state continues all
%% earlier ones under its fence.
includes({Fence, _, Read}, {Fence, _, Stamp}) when is_integer(Read), is_integer(Stamp) -> Stamp =< Read;
includes({Fence, Hash, _}, {Fence, Hash, _}) -> true;
includes(_Read, _Other) -> false.

is_same_id(A, B) ->
    includes(A, B) andalso includes(B, A).

names_any(#{receipt := none}, _Others) ->
    false;
names_any(#{receipt := #{replaces := Replaces}}, Others) ->
    IsNamed = fun(#{fence := Fence} = Other) ->
        Ids = [Id || {Named, _, _} = Id <- Replaces, Named =:= Fence],
        lists:any(fun(Id) -> includes(Id, identify(Other)) end, Ids)
    end,
    lists:any(IsNamed, Others).

%% @doc Whether the receipt of a version names all the others.
-spec names_all(version(), Others :: [version()]) -> boolean().
names_all(Version, Others) ->
    lists:all(fun(Other) -> names_any(Version, [Other]) end, Others).

%% @doc Returns the fence by which a version ranks in a conflict.
-spec ranking_fence(version()) -> fence().
ranking_fence(#{receipt := #{origin := {Fence, _Hash, _Stamp}}}) -> Fence;
ranking_fence(#{fence := Fence}) -> Fence.

%% @doc Returns the winner of a conflict, given the one by rank. A writer that loses its majority
%% continues under the fence of a minority. Its version must not lose to another minority that has
%% not read what that majority wrote. Only the last majority counts, because a node that was cut off
%% has written as one until it noticed.
-spec keep_quorum_writes(ByRank :: version(), Rivals :: [version()], versions()) -> version().
keep_quorum_writes(ByRank, Rivals, #{outdated := Outdated}) ->
    Candidates = [ByRank | Rivals],
    Successors = [Rival || Old <- Outdated, has_quorum(Old), Rival <- Candidates, names_any(Rival, [Old])],
    case {barrel_p2p_entity_map_rank:standing(ranking_fence(ByRank)), Successors} of
        {minority, [OfNewest | _]} -> OfNewest;
        _ -> ByRank
    end.

life(#{content := {deleted, WallMs}}) -> WallMs;
life(#{receipt := #{life := Life}}) -> Life;
life(#{receipt := none}) -> 0.

origin(#{receipt := #{origin := Origin}}) -> Origin;
origin(#{receipt := none}) -> none.

is_marker(#{content := {Kind, _Value}}) ->
    Kind =:= deleted.

has_quorum(#{fence := Fence}) ->
    barrel_p2p_entity_map_rank:is_quorum(barrel_p2p_entity_map_rank:standing(Fence)).

%%%===================================================================
%%% Writing
%%%===================================================================

%% @doc Returns the live versions that a writer has not read.
-spec list_unread(Read :: [version()], versions()) -> [version()].
list_unread(Read, #{live := Live}) ->
    [Version || Version <- Live, not is_among(Version, Read)].

%% @doc Whether one of the versions has this fence and content. It may be of an earlier write.
-spec is_among(version(), [version()]) -> boolean().
is_among(#{fence := Fence, content := Content}, Versions) ->
    lists:any(fun(#{fence := Other, content := Same}) -> {Other, Same} =:= {Fence, Content} end, Versions).

%% @doc Returns the content and the receipt of a new version. The first version of `Read' is the one that
%% the write continues.
-spec plan_write(content(), kind(), Read :: [version()], versions()) -> {content(), receipt()}.
plan_write(Content, Kind, Read, #{outdated := Outdated} = Versions) ->
    Unread = list_unread(Read, Versions),
    IsAncestor = fun(Old) -> Unread =:= [] orelse lists:any(fun(Known) -> names_any(Known, [Old]) end, Read) end,
    Replaced = lists:map(fun identify/1, Read ++ lists:filter(IsAncestor, Outdated)),
    Origin = choose_origin(Kind, Read),
    Replaces = lists:usort(lists:delete(none, [Origin | Replaced])),
    Receipt = #{replaces => Replaces, life => choose_life(Read), origin => Origin},
    {begin_life(Content, Read), Receipt}.

choose_life([]) -> 0;
choose_life([Base | _]) -> life(Base).

choose_origin(update, _Read) ->
    none;
choose_origin(copy, [Base | _]) ->
    case origin(Base) of
        none -> identify(Base);
        Origin -> Origin
    end.

%% The lives of a key stay in order, whatever the clock says. A marker that is written again keeps its life.
begin_life({deleted, WallMs}, [#{content := {state, _}} = Base | _]) -> {deleted, max(WallMs, life(Base) + 1)};
begin_life(Content, _Read) -> Content.

%% @doc Returns the versions of a conflict without the copies whose origin another one continues.
%%
%% If the origin has no stamp, another state under its fence may also be an earlier one. Only a quorum
%% that has just synced takes it for a later one.
-spec drop_overtaken_copies([version(), ...], quorum | apart) -> [version(), ...].
drop_overtaken_copies(Live, Side) ->
    IsOvertaken = fun(Version) ->
        lists:any(fun(Rival) -> continues(Rival, origin(Version), Side) end, Live -- [Version])
    end,
    case [Version || Version <- Live, not IsOvertaken(Version)] of
        [] -> Live;
        Rivals -> Rivals
    end.

continues(_Rival, none, _Side) ->
    false;
continues(#{fence := Fence, stamp := Stamp}, {Fence, _Hash, Copied}, _Side) when
    is_integer(Stamp), is_integer(Copied)
->
    Stamp > Copied;
continues(#{fence := Fence}, {Fence, _Hash, _Copied}, Side) ->
    Side =:= quorum;
continues(#{receipt := #{replaces := Replaces, origin := Own}}, Origin, _Side) ->
    not is_same_id(Own, Origin) andalso lists:any(fun(Id) -> includes(Id, Origin) end, Replaces);
continues(#{receipt := none}, _Origin, _Side) ->
    false.

%% @doc Returns the losers of a conflict that `merge' may join with the winner, and those that it may not.
%% A deletion beside a deletion, and a copy of the winner's origin, are in neither list. Lives from before
%% `OldestMs' are forgotten.
-spec sort_out_losers(WinnerFirst :: [version(), ...], versions(), OldestMs :: integer()) ->
    {Mergeable :: [version()], Others :: [version()]}.
sort_out_losers([Winner | Losers], #{live := Live, outdated := Outdated}, OldestMs) ->
    Markers = lists:filter(fun is_marker/1, Live ++ Outdated),
    Life = find_life(Winner, Markers, OldestMs),
    IsMergeable = fun(Loser) ->
        not is_marker(Winner) andalso not is_marker(Loser) andalso
            is_same_life(find_life(Loser, Markers, OldestMs), Life)
    end,
    lists:partition(IsMergeable, [Loser || Loser <- Losers, not is_equivalent(Loser, Winner)]).

is_equivalent(#{content := {deleted, _}}, #{content := {deleted, _}}) -> true;
is_equivalent(A, B) -> is_same_id(origin(A), origin(B)).

%% A state that 0.5.0 has stored lacks its receipt, and the marker that its writer has read. Without both, it
%% counts as one of any life that began before its fence. Beside a marker, it may or may not descend from that.
find_life(#{fence := Fence, receipt := none}, Markers, _OldestMs) ->
    case [life(Marker) || #{fence := Lower} = Marker <- Markers, Lower < Fence] of
        [] -> {any_before, barrel_p2p_fences:to_ms(Fence)};
        Lives -> {perhaps, lists:max(Lives)}
    end;
find_life(Version, Markers, OldestMs) ->
    Life = life(Version),
    case Life >= OldestMs orelse lists:member(Life, lists:map(fun life/1, Markers)) of
        true -> Life;
        false -> 0
    end.

is_same_life({any_before, _}, {any_before, _}) -> true;
is_same_life({any_before, WallMs}, Life) -> is_integer(Life) andalso Life < WallMs;
is_same_life(Life, {any_before, _} = Any) -> is_same_life(Any, Life);
is_same_life(A, B) -> A =:= B.

%%%===================================================================
%%% Removing
%%%===================================================================

%% @doc Returns the next step of the sweeper. While a member is `away', it may have a rival that a
%% receipt explains.
-spec plan_sweep(versions(), quorum | apart, Members :: present | away) -> sweep().
plan_sweep(#{live := []}, _Side, _Members) ->
    tidy;
plan_sweep(#{live := [_, _ | _]}, _Side, _Members) ->
    rewrite;
plan_sweep(#{live := [Successor]} = Versions, quorum, Members) ->
    case is_settled(Successor, Versions) of
        true -> plan_removal(list_replaced(Versions), Versions, Members);
        false -> rewrite
    end;
plan_sweep(Versions, apart, _Members) ->
    plan_removal(list_middle(Versions), Versions, away).

%% A quorum writes the version of another side again before it removes the older ones. A marker without
%% any would only be doubled.
is_settled(#{content := {deleted, _}}, #{outdated := []}) -> true;
is_settled(Successor, _Versions) -> has_quorum(Successor).

%% Beside a marker, an initial state is that of the next life.
list_replaced(#{live := [Successor], outdated := Outdated, initial := Initial}) ->
    Replaced = Outdated -- find_birth(Successor, Outdated),
    case is_marker(Successor) of
        true -> Replaced;
        false -> Replaced ++ Initial
    end.

%% A version goes with its receipt, so the successor must name all that stay. A replica that gets the
%% removals before the successor serves the oldest one, which a deleted key does not need.
list_middle(#{live := [Successor], outdated := Outdated}) ->
    IsMiddle = fun(Version) ->
        IsFallback = Version =:= lists:last(Outdated) andalso not is_marker(Successor),
        IsOrigin = is_same_id(identify(Version), origin(Successor)),
        not (IsFallback orelse IsOrigin orelse has_quorum(Version))
    end,
    case names_all(Successor, Outdated) of
        true -> lists:filter(IsMiddle, Outdated -- find_birth(Successor, Outdated));
        false -> []
    end.

%% Returns the marker with which the life of a state has begun. It stays until it expires.
find_birth(#{content := {deleted, _}}, _Outdated) ->
    [];
find_birth(State, Outdated) ->
    lists:sublist([Marker || Marker <- Outdated, is_marker(Marker), life(Marker) =:= life(State)], 1).

plan_removal(Removed, #{live := [Successor], outdated := Outdated, initial := Initial} = Versions, Members) ->
    Kept = Outdated -- Removed,
    IsSpent = fun(Version) ->
        Members =:= present andalso not names_any(Version, Kept) andalso find_birth(Version, Kept) =:= []
    end,
    Spent = lists:filter(IsSpent, [Successor | Kept]),
    Receipts = [Version || #{receipt := #{}} = Version <- Spent],
    IsTidy = Kept =:= [] andalso Initial =:= [] andalso is_settled(Successor, Versions),
    case {Removed, Receipts, Successor} of
        {[], [], #{receipt := none}} when IsTidy -> tidy;
        {[], [], _} -> keep;
        _ -> {remove, Successor, lists:reverse(Removed), Receipts}
    end.
