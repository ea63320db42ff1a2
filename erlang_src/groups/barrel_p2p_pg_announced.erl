%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The changes that other nodes have announced ({@link barrel_p2p_announcer}), and that
%%% gossip has not brought yet. Runs in the scope's process; times are monotonic milliseconds.
%%%
%%% An announcement counts only if it is the next change of its node, so it never overtakes another
%%% one. It is <em>confirmed</em> by the next event of the registry about its entry.
%%%
%%% The registry cannot remove an entry that it has never had. So the scope of a join that stays
%%% unconfirmed is asked whether the membership has ended. The join is also undone when its scope or
%%% its node is gone, and in any case after a time.
-module(barrel_p2p_pg_announced).

%% API
-export([new/0, accept/5, confirm/2, is_empty/1]).
-export([handle_down/3, expire/3, questions/2, handle_ended/3]).

-export_type([announced/0, change/0, question/0]).

-type id() :: barrel_p2p_entries:id().
-type change() :: {Number :: id(), id(), Member :: pid(), Value :: binary()}.
%% The memberships of one node that may have ended.
-type question() :: #{Member :: pid() => [id()]}.
-type update() :: barrel_p2p_pg_order:update().
-type order() :: barrel_p2p_pg_order:order().

-record(announced, {
    %% `ended' is a join that was undone after a question. The order still awaits its leave.
    unconfirmed = #{} :: #{{node(), id()} => {join | leave | ended, Member :: pid(), Since :: integer()}},
    %% the scopes that the caller monitors
    scopes = #{} :: #{pid() => []}
}).

-opaque announced() :: #announced{}.

%% @doc Returns the state without changes.
-spec new() -> announced().
new() ->
    #announced{}.

%% @doc Applies an announcement to the order, and returns the changes that are due.
%% When `Scope' is gone, the caller receives a message like `DOWN' with the tag
%% `{announcer_down, Scope}'.
-spec accept(Now :: integer(), Scope :: pid(), [change()], order(), announced()) ->
    {update(), order(), announced()}.
accept(Now, Scope, Changes, Order, Announced) ->
    Accept = fun(Change, Acc) -> accept_change(Now, node(Scope), Change, Acc) end,
    Monitored = monitor_scope(Scope, Announced),
    {Due, NewOrder, Accepted} = lists:foldl(Accept, {[], Order, Monitored}, Changes),
    {{events, lists:reverse(Due)}, NewOrder, Accepted}.

%% @doc Returns an update of the registry without the changes that announcements have applied.
-spec confirm(barrel_p2p_entries:update(), announced()) ->
    {barrel_p2p_entries:update(), announced()}.
confirm(Update, #announced{unconfirmed = Unconfirmed} = Announced) when
    map_size(Unconfirmed) =:= 0
->
    {Update, Announced};
confirm({snapshot, _} = Snapshot, Announced) ->
    {Snapshot, Announced#announced{unconfirmed = #{}}};
confirm({events, Events}, #announced{unconfirmed = Unconfirmed} = Announced) ->
    {Kept, Rest} = lists:foldl(fun confirm_event/2, {[], Unconfirmed}, Events),
    {{events, lists:reverse(Kept)}, Announced#announced{unconfirmed = Rest}}.

%% @doc Undoes the unconfirmed joins of a scope that has exited. They outlast a closed channel.
-spec handle_down(Scope :: pid(), Reason :: term(), announced()) -> {update(), announced()}.
handle_down(Scope, Reason, #announced{scopes = Scopes} = Announced) ->
    IsEnded = fun({Node, _Id}, {Verb, _Member, _Since}) ->
        Reason =/= noconnection andalso Node =:= node(Scope) andalso Verb =:= join
    end,
    undo(IsEnded, Announced#announced{scopes = maps:remove(Scope, Scopes)}).

%% @doc Undoes the joins that are unconfirmed for too long, or whose node is not among the reachable
%% `Members'. Forgets such leaves.
-spec expire(Now :: integer(), Members :: [node()], announced()) -> {update(), announced()}.
expire(Now, Members, Announced) ->
    IsEnded = fun({Node, _Id}, {_Verb, _Member, Since}) ->
        barrel_p2p_announcer:is_expired(Now, Since) orelse not lists:member(Node, Members)
    end,
    undo(IsEnded, Announced).

%% @doc Returns the joins that gossip should have confirmed by now.
-spec questions(Now :: integer(), announced()) -> #{node() => question()}.
questions(Now, #announced{unconfirmed = Unconfirmed}) ->
    Add = fun
        (Key, {join, Member, Since}, Questions) ->
            case barrel_p2p_announcer:is_overdue(Now, Since) of
                true -> add_question(Key, Member, Questions);
                false -> Questions
            end;
        (_Key, _Change, Questions) ->
            Questions
    end,
    maps:fold(Add, #{}, Unconfirmed).

%% @doc Applies the answer to a question: the memberships that have ended.
-spec handle_ended(node(), [id()], announced()) -> {update(), announced()}.
handle_ended(Node, Ids, #announced{unconfirmed = Unconfirmed} = Announced) ->
    Keys = [{Node, Id} || Id <- lists:sort(Ids)],
    {Leaves, Changed} = lists:foldl(fun end_join/2, {[], Unconfirmed}, Keys),
    {{events, lists:reverse(Leaves)}, Announced#announced{unconfirmed = Changed}}.

%% @doc Whether all changes are confirmed.
-spec is_empty(announced()) -> boolean().
is_empty(#announced{unconfirmed = Unconfirmed}) ->
    map_size(Unconfirmed) =:= 0.

%%%===================================================================
%%% Internal
%%%===================================================================

monitor_scope(Scope, #announced{scopes = Scopes} = Announced) when is_map_key(Scope, Scopes) ->
    Announced;
monitor_scope(Scope, #announced{scopes = Scopes} = Announced) ->
    _ = barrel_p2p_remote:monitor(Scope, {announcer_down, Scope}),
    Announced#announced{scopes = Scopes#{Scope => []}}.

accept_change(Now, Node, {Number, Id, Member, Value}, {Due, Order, Announced}) ->
    #announced{unconfirmed = Unconfirmed} = Announced,
    {Verb, Event} = to_event(Node, Number, Id, Value),
    HasRoom = barrel_p2p_announcer:has_room(Unconfirmed),
    case HasRoom andalso barrel_p2p_pg_order:apply_next(Now, Number, Event, Order) of
        {Events, NewOrder} ->
            Added = Unconfirmed#{{Node, Id} => {Verb, Member, Now}},
            {lists:reverse(Events, Due), NewOrder, Announced#announced{unconfirmed = Added}};
        _FullOrNotNext ->
            {Due, Order, Announced}
    end.

to_event(Node, Id, Id, Membership) -> {join, {put, Node, Id, Membership}};
to_event(Node, _Number, Id, _Note) -> {leave, {leave, Node, Id}}.

confirm_event({put, Node, Id, Value} = Put, {Kept, Unconfirmed}) ->
    case maps:take({Node, Id}, Unconfirmed) of
        {{Verb, _, _}, Rest} ->
            case {Verb, barrel_p2p_pg_order:is_note(Id, Value)} of
                {join, false} -> {Kept, Rest};
                {leave, true} -> {Kept, Rest};
                {_, true} -> {[Put | Kept], Rest};
                %% the join of a membership that has ended
                {_, false} -> {Kept, Unconfirmed}
            end;
        error ->
            confirm_withdrawn(Node, Id, {[Put | Kept], Unconfirmed})
    end;
confirm_event({remove, Node, Id} = Remove, {Kept, Unconfirmed}) ->
    {[Remove | Kept], maps:remove({Node, Id}, Unconfirmed)};
confirm_event({broadcast, _} = Broadcast, {Kept, Unconfirmed}) ->
    {[Broadcast | Kept], Unconfirmed}.

%% A node that began to drain just after a join may never write the usual entry.
confirm_withdrawn(Node, Id, {Kept, Unconfirmed}) ->
    case barrel_p2p_entries:from_withdrawn(Id) of
        {ok, Number} when element(1, map_get({Node, Number}, Unconfirmed)) =:= join ->
            confirm_event({remove, Node, Number}, {Kept, Unconfirmed});
        _ ->
            {Kept, Unconfirmed}
    end.

add_question({Node, Id}, Member, Questions) ->
    Question = maps:get(Node, Questions, #{}),
    Questions#{Node => Question#{Member => [Id | maps:get(Member, Question, [])]}}.

%% Gossip may still bring the join, so the change stays unconfirmed.
end_join({Node, Id} = Key, {Leaves, Unconfirmed}) ->
    case Unconfirmed of
        #{Key := {join, Member, Since}} ->
            {[{leave, Node, Id} | Leaves], Unconfirmed#{Key := {ended, Member, Since}}};
        _ ->
            {Leaves, Unconfirmed}
    end.

undo(IsEnded, #announced{unconfirmed = Unconfirmed} = Announced) ->
    Ended = maps:filter(IsEnded, Unconfirmed),
    Leaves = [{leave, Node, Id} || {{Node, Id}, {join, _, _}} <- lists:sort(maps:to_list(Ended))],
    Rest = maps:without(maps:keys(Ended), Unconfirmed),
    {{events, Leaves}, Announced#announced{unconfirmed = Rest}}.
