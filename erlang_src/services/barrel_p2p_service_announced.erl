%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Combines the announcements of other nodes ({@link barrel_p2p_service_announcer}) with the
%%% events of gossip, and writes the result to {@link barrel_p2p_services}. Runs in the dispatcher;
%%% times are monotonic milliseconds.
%%%
%%% Either path may be ahead, and either may omit changes. The stamps of a node's registrations
%%% give their order. An announcement counts only if gossip has not brought that registration, or a
%%% later one. The name then has an <em>unconfirmed</em> change, and the events of gossip about it
%%% are <em>held</em> until gossip has caught up:
%%%
%%% <pre>
%%%  (gossip decides) -- registered --> shown -- ended --> ended
%%%          ^                            |                  |
%%%          +---- gossip brings it ------+                  |
%%%          +---- gossip brings it, and then its end -------+
%%% </pre>
%%%
%%% A later registration, the loss of the node and the expiry end both states. The node of a
%%% registration that is overdue is asked whether it has ended.
-module(barrel_p2p_service_announced).

%% API
-export([new/0, accept/4, apply_event/2, remove_node/3, expire/3, questions/2, is_empty/1]).

-export_type([announced/0, change/0, question/0]).

-type stamp() :: barrel_p2p_services:stamp().
-type event() :: barrel_p2p_nif:gossip_event().
-type result() :: {[barrel_p2p_services:change()], announced()}.
%% `Value' and `Note' are the values of entries. A `withdrawn' registration may be published again.
-type change() ::
    {registered, Key :: binary(), Value :: binary()}
    | {ended, Key :: binary(), stamp(), unregistered | withdrawn | {exited, Note :: binary()}}.
-type question() :: [{Key :: binary(), stamp()}].

-record(change, {
    status :: shown | ended,
    stamp :: stamp(),
    since :: integer(),
    %% the announced value, while the tables have it and it is not stale
    written = none :: binary() | none,
    %% the value that gossip has for the key, if that is a registration
    held :: binary() | none
}).

-opaque announced() :: #{{NodeName :: binary(), Key :: binary()} => #change{}}.

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns the state without changes.
-spec new() -> announced().
new() ->
    #{}.

%% @doc Applies an announced change of a member, and returns the changes for subscribers.
-spec accept(Now :: integer(), node(), change(), announced()) -> result().
accept(Now, Node, {registered, Key, Value}, Announced) when is_binary(Key), is_binary(Value) ->
    case {barrel_p2p_term:decode_quietly(Key), stamp_of(Value)} of
        {{ok, Name}, {ok, Stamp}} -> accept_registration(Now, Node, {Name, Key, Value}, Stamp, Announced);
        _HiddenOrMalformed -> {[], Announced}
    end;
accept(Now, Node, {ended, Key, Stamp, How}, Announced) when is_binary(Key) ->
    Id = {atom_to_binary(Node), Key},
    case {Announced, How} of
        {#{Id := #change{status = shown, stamp = Stamp}}, withdrawn} ->
            undo(Id, removed, Announced);
        {#{Id := #change{status = shown, stamp = Stamp} = Change}, _} ->
            {apply_end(Id, How), Announced#{Id := Change#change{status = ended, written = none}}};
        {#{Id := _}, _} ->
            {[], Announced};
        {#{}, withdrawn} ->
            {[], Announced};
        {#{}, _} ->
            end_confirmed(Now, Node, Key, Stamp, How, Announced)
    end;
accept(_Now, _Node, _OfLaterRelease, Announced) ->
    {[], Announced}.

%% @doc Applies a service event of the gossip node, unless an announcement is ahead of it.
-spec apply_event(event(), announced()) -> result().
apply_event(Event, Announced) when map_size(Announced) =:= 0 ->
    {barrel_p2p_services:apply_event(Event), Announced};
%% The gossip node reports again what it still has.
apply_event(services_reset, Announced) ->
    Forget = fun(_Id, Change) -> Change#change{held = none, written = none} end,
    {barrel_p2p_services:apply_event(services_reset), maps:map(Forget, Announced)};
apply_event(Event, Announced) ->
    Id = {element(2, Event), element(3, Event)},
    case Announced of
        #{Id := Change} -> confirm_or_hold(Event, Id, Change, Announced);
        #{} -> {barrel_p2p_services:apply_event(Event), Announced}
    end.

%% @doc Undoes the unconfirmed changes of a node that has left or is unreachable.
-spec remove_node(NodeName :: binary(), Why :: left | unreachable, announced()) -> result().
remove_node(NodeName, Why, Announced) ->
    Ids = [Id || {Own, _Key} = Id <- maps:keys(Announced), Own =:= NodeName],
    change_each(fun(Id, Rest) -> undo(Id, Why, Rest) end, Ids, Announced).

%% @doc Undoes the changes that have expired, or whose node is not among the reachable `Members'.
-spec expire(Now :: integer(), Members :: [node()], announced()) -> result().
expire(Now, Members, Announced) ->
    Reachable = maps:from_keys(lists:map(fun erlang:atom_to_binary/1, Members), []),
    IsEnded = fun({NodeName, _Key}, #change{since = Since}) ->
        barrel_p2p_announcer:is_expired(Now, Since) orelse not is_map_key(NodeName, Reachable)
    end,
    Expire = fun
        ({NodeName, _Key} = Id, Rest) when is_map_key(NodeName, Reachable) -> follow_gossip(Id, Rest);
        (Id, Rest) -> undo(Id, unreachable, Rest)
    end,
    change_each(Expire, maps:keys(maps:filter(IsEnded, Announced)), Announced).

%% @doc Returns the registrations that gossip should have confirmed by now.
-spec questions(Now :: integer(), announced()) -> #{node() => question()}.
questions(Now, Announced) ->
    Add = fun({NodeName, Key}, #change{status = Status, stamp = Stamp, since = Since}, Questions) ->
        case Status =:= shown andalso barrel_p2p_announcer:is_overdue(Now, Since) of
            true ->
                Node = binary_to_atom(NodeName),
                Questions#{Node => [{Key, Stamp} | maps:get(Node, Questions, [])]};
            false ->
                Questions
        end
    end,
    maps:fold(Add, #{}, Announced).

%% @doc Whether all changes are confirmed.
-spec is_empty(announced()) -> boolean().
is_empty(Announced) ->
    map_size(Announced) =:= 0.

%%%===================================================================
%%% Announcements
%%%===================================================================

accept_registration(Now, Node, {Name, Key, Value}, Stamp, Announced) ->
    NodeName = atom_to_binary(Node),
    Id = {NodeName, Key},
    Held = find_held(Id, Name, Node, Announced),
    IsNew = not is_reached(Held, Stamp) andalso Stamp > barrel_p2p_services:last_ended_stamp(Node),
    case IsNew andalso (is_map_key(Id, Announced) orelse barrel_p2p_announcer:has_room(Announced)) of
        true ->
            Change = #change{status = shown, stamp = Stamp, since = Now, written = Value, held = Held},
            {barrel_p2p_services:apply_event({service_up, NodeName, Key, Value}), Announced#{Id => Change}};
        false ->
            {[], Announced}
    end.

%% Gossip may still bring an update of the registration, which must not show it again.
end_confirmed(Now, Node, Key, Stamp, How, Announced) ->
    Id = {atom_to_binary(Node), Key},
    Held =
        case barrel_p2p_term:decode_quietly(Key) of
            {ok, Name} -> find_held(Id, Name, Node, Announced);
            error -> none
        end,
    case stamp_of(Held) =:= {ok, Stamp} andalso barrel_p2p_announcer:has_room(Announced) of
        true ->
            Change = #change{status = ended, stamp = Stamp, since = Now, held = Held},
            {apply_end(Id, How), Announced#{Id => Change}};
        false ->
            {[], Announced}
    end.

apply_end({NodeName, Key}, {exited, Note}) when is_binary(Note) ->
    barrel_p2p_services:apply_event({service_up, NodeName, Key, Note});
apply_end(Id, _Unregistered) ->
    remove_row(Id, removed).

find_held(Id, Name, Node, Announced) ->
    case Announced of
        #{Id := #change{held = Held}} -> Held;
        #{} -> barrel_p2p_services:find_value(Name, Node)
    end.

%%%===================================================================
%%% Gossip
%%%===================================================================

confirm_or_hold({service_up, _, _, Value}, Id, #change{written = Value}, Announced) ->
    {[], maps:remove(Id, Announced)};
confirm_or_hold(Event, Id, Change, Announced) ->
    {Stamp, Value} = registration_of(Event),
    case has_caught_up(Stamp, Change) of
        true -> {barrel_p2p_services:apply_event(Event), maps:remove(Id, Announced)};
        false -> {[], Announced#{Id := Change#change{held = Value}}}
    end.

has_caught_up({ok, Stamp}, #change{stamp = Stamp, status = Status}) -> Status =:= shown;
has_caught_up({ok, Later}, #change{stamp = Stamp}) when Later > Stamp -> true;
%% Without a stamp, only the event before it says that an event is the newer one.
has_caught_up(_EarlierOrNone, #change{stamp = Stamp, held = Held}) -> is_reached(Held, Stamp).

is_reached(Value, Stamp) ->
    case stamp_of(Value) of
        {ok, Own} -> Own >= Stamp;
        error -> false
    end.

registration_of({service_up, _NodeName, _Key, Value}) ->
    case barrel_p2p_term:decode_quietly(Value) of
        {ok, {_Pid, #{} = Meta}} -> {barrel_p2p_services:stamp(Meta), Value};
        {ok, _ExitNote} -> {error, none};
        error -> {error, Value}
    end;
registration_of({service_down, _NodeName, _Key, _Value, _Why}) ->
    {error, none}.

%% The held value is newer after all if the announcement came very late.
follow_gossip({NodeName, Key} = Id, Announced) ->
    #{Id := #change{stamp = Stamp, held = Held}} = Announced,
    case Held =:= none orelse stamp_of(Held) =:= {ok, Stamp} of
        true -> undo(Id, unreachable, Announced);
        false -> {barrel_p2p_services:apply_event({service_up, NodeName, Key, Held}), maps:remove(Id, Announced)}
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

undo(Id, Why, Announced) ->
    {remove_row(Id, Why), maps:remove(Id, Announced)}.

remove_row({NodeName, Key}, Why) ->
    barrel_p2p_services:apply_event({service_down, NodeName, Key, <<>>, Why}).

change_each(Change, Ids, Announced) ->
    {Changes, Rest} = lists:mapfoldl(Change, Announced, lists:sort(Ids)),
    {lists:append(Changes), Rest}.

stamp_of(none) ->
    error;
stamp_of(Value) ->
    case barrel_p2p_term:decode_quietly(Value) of
        {ok, {Pid, Meta}} when is_pid(Pid), is_map(Meta) -> barrel_p2p_services:stamp(Meta);
        _ -> error
    end.
