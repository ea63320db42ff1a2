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
%%% <li>Any other node removes only versions that no quorum has written, and never the oldest.</li>
%%% </ol>
%%%
%%% A <em>life</em> of a key begins with a deletion, and is named by the time in its marker. Versions of
%%% two lives are never merged. A <em>copy</em> adds no update to its <em>origin</em>. It has the rank of that
%%% version, and yields in silence to a writer that has read it.
-module(barrel_p2p_entity_map_lineage).

%% Reading
-export([classify/1, digest/1, ranking_fence/1, names_all/2]).
%% Writing
-export([plan_write/4, drop_overtaken_copies/2, sort_out_losers/3, plan_sweep/3]).

-export_type([version/0, versions/0, content/0, receipt/0, digest/0, kind/0, sweep/0]).

-type fence() :: barrel_p2p_entity_map_rank:fence().
-type content() :: {state, Saved :: term()} | {deleted, WallMs :: integer()}.
%% A writer overwrites the state under its fence, so the fence alone does not identify what was read.
-type digest() :: {fence(), Hash :: non_neg_integer()}.
%% 0 before the first deletion.
-type life() :: WallMs :: integer().
-type receipt() :: #{replaces := [digest()], life := life(), origin := digest() | none}.
-type version() :: #{fence := fence(), content := content(), receipt := receipt() | none}.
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
        lists:any(fun(Other) -> stands_for(Other, State) end, LiveAbove).

%% Equal states are no conflict. A copy may yield, so it stands only for other copies of its origin.
stands_for(#{content := Same} = Higher, #{content := Same} = Lower) ->
    origin(Higher) =:= none orelse origin(Higher) =:= origin(Lower);
stands_for(_Higher, _Lower) ->
    false.

%% @doc Returns the name of a version in a receipt.
-spec digest(#{fence := fence(), content := content(), _ => _}) -> digest().
digest(#{fence := Fence, content := {_Kind, Value}}) ->
    {Fence, erlang:phash2(Value, 1 bsl 32)}.

names_any(#{receipt := none}, _Others) ->
    false;
names_any(#{receipt := #{replaces := Replaces}}, Others) ->
    IsNamed = fun(#{fence := Fence} = Other) ->
        lists:keymember(Fence, 1, Replaces) andalso lists:member(digest(Other), Replaces)
    end,
    lists:any(IsNamed, Others).

%% @doc Whether the receipt of a version names all the others.
-spec names_all(version(), Others :: [version()]) -> boolean().
names_all(Version, Others) ->
    lists:all(fun(Other) -> names_any(Version, [Other]) end, Others).

%% @doc Returns the fence by which a version ranks in a conflict.
-spec ranking_fence(version()) -> fence().
ranking_fence(#{receipt := #{origin := {Fence, _Hash}}}) -> Fence;
ranking_fence(#{fence := Fence}) -> Fence.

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

%% @doc Returns the content and the receipt of a write, and the live versions that its writer has not read.
%% The first version of `Read' is the one that the write continues.
-spec plan_write(content(), kind(), Read :: [version()], versions()) -> {content(), receipt(), Unread :: [version()]}.
plan_write(Content, Kind, Read, #{live := Live, outdated := Outdated}) ->
    Unread = [Version || Version <- Live, not is_among(Version, Read)],
    IsAncestor = fun(Old) -> Unread =:= [] orelse lists:any(fun(Known) -> names_any(Known, [Old]) end, Read) end,
    Replaces = lists:usort(lists:map(fun digest/1, Read ++ lists:filter(IsAncestor, Outdated))),
    Receipt = #{replaces => Replaces, life => choose_life(Read), origin => choose_origin(Kind, Read)},
    {begin_life(Content, Read), Receipt, Unread}.

is_among(#{fence := Fence, content := Content}, Versions) ->
    lists:any(fun(#{fence := Other, content := Same}) -> {Other, Same} =:= {Fence, Content} end, Versions).

choose_life([]) -> 0;
choose_life([Base | _]) -> life(Base).

choose_origin(update, _Read) ->
    none;
choose_origin(copy, [Base | _]) ->
    case origin(Base) of
        none -> digest(Base);
        Origin -> Origin
    end.

%% The lives of a key stay in order, whatever the clock says. A marker that is written again keeps its life.
begin_life({deleted, WallMs}, [#{content := {state, _}} = Base | _]) -> {deleted, max(WallMs, life(Base) + 1)};
begin_life(Content, _Read) -> Content.

%% @doc Returns the versions of a conflict without the copies whose origin another one continues.
%%
%% Another state under the fence of the origin may also be an earlier one. Only a quorum that has just
%% synced takes it for a later one.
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
continues(#{fence := Fence}, {Fence, _Hash}, Side) ->
    Side =:= quorum;
continues(#{receipt := #{replaces := Replaces, origin := Own}}, Origin, _Side) ->
    Own =/= Origin andalso lists:member(Origin, Replaces);
continues(#{receipt := none}, _Origin, _Side) ->
    false.

%% @doc Returns the losers of a conflict that `merge' may join with the winner, and those that it may not.
%% A loser that adds nothing to the winner is in neither list. Lives from before `OldestMs' are forgotten.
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

is_equivalent(#{content := Same}, #{content := Same}) -> true;
is_equivalent(#{content := {deleted, _}}, #{content := {deleted, _}}) -> true;
is_equivalent(A, B) -> origin(A) =/= none andalso origin(A) =:= origin(B).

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
    case has_quorum(Successor) of
        true -> plan_removal(list_replaced(Versions), Versions, Members);
        false -> rewrite
    end;
plan_sweep(Versions, apart, _Members) ->
    plan_removal(list_middle(Versions), Versions, away).

%% Beside a marker, an initial state is that of the next life.
list_replaced(#{live := [Successor], outdated := Outdated, initial := Initial}) ->
    Replaced = Outdated -- find_birth(Successor, Outdated),
    case is_marker(Successor) of
        true -> Replaced;
        false -> Replaced ++ Initial
    end.

%% A version goes with its receipt, so the successor must name all that stay.
list_middle(#{live := [Successor], outdated := Outdated}) ->
    IsMiddle = fun(Version) ->
        Version =/= lists:last(Outdated) andalso not has_quorum(Version) andalso
            digest(Version) =/= origin(Successor)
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

plan_removal(Removed, #{live := [Successor], outdated := Outdated, initial := Initial}, Members) ->
    Kept = Outdated -- Removed,
    IsSpent = fun(Version) ->
        Members =:= present andalso not names_any(Version, Kept) andalso find_birth(Version, Kept) =:= []
    end,
    Spent = lists:filter(IsSpent, [Successor | Kept]),
    Receipts = [Version || #{receipt := #{}} = Version <- Spent],
    IsTidy = Kept =:= [] andalso Initial =:= [] andalso has_quorum(Successor),
    case {Removed, Receipts, Successor} of
        {[], [], #{receipt := none}} when IsTidy -> tidy;
        {[], [], _} -> keep;
        _ -> {remove, Successor, lists:reverse(Removed), Receipts}
    end.
