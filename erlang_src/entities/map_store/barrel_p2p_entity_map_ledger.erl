%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process that keeps a file with the keys of which this node has had a state.
%%%
%%% A sync can remove the last state of a key before it brings the next one, also while the entities do not
%%% run. The map keeps no trace of that, so after a restart only this file shows that the key is incomplete.
%%%
%%% The file also says which keys have several versions. If a disk damages entries and their keys, only
%%% those could have an earlier state without being incomplete. They are the <em>suspects</em>.
%%%
%%% The file is a log of batches of changes, and is written anew when it has doubled. A change waits for up
%%% to a second, which no request notices. A failing disk is ignored here, because the map reports it.
-module(barrel_p2p_entity_map_ledger).
-behaviour(gen_server).

%% API
-export([start_link/1, read/1, rewrite/2, add/3, remove/2, note_versions/3]).
-export([note_meeting/1, note_complete/1]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-export_type([contents/0, list_keys/0]).

-type spec() :: barrel_p2p_entity_spec:shared().
-type key() :: barrel_p2p_entity:key().
-type fence() :: barrel_p2p_entity_map_rank:fence().
-type change() ::
    {add, key(), fence()}
    | {remove, key()}
    | {{versions, key()}, single | several}
    | {suspects, barrel_p2p_entity_map_damage:keys()}
    | {has_met_nodes, boolean()}
    | {complete_at, WallMs :: integer()}.
-type contents() :: #{
    keys := #{key() => fence()},
    several := #{key() => []},
    suspects := barrel_p2p_entity_map_damage:keys(),
    has_met_nodes := boolean(),
    complete_at := WallMs :: integer()
}.
%% The keys that have a state or are incomplete, and those that have several versions.
-type list_keys() :: fun(() -> {[{key(), fence()}], Several :: [key()]}).

-record(state, {
    spec :: spec(),
    %% `none' while the map has no file
    file = none :: binary() | none,
    list_keys :: list_keys() | undefined,
    %% newest first; the timer runs while there are any
    unwritten = [] :: [change()],
    %% the number of changes that may still be appended
    room = 0 :: integer()
}).

-define(DELAY_MS, 1000).
-define(MIN_ROOM, 1000).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link(spec()) -> gen_server:start_ret().
start_link(Spec) ->
    gen_server:start_link(?MODULE, Spec, []).

%% @doc Returns the contents of the file. Each of its `keys' has the fence of a state that it has had.
%% Publishes the items `has_met_nodes' and `complete_at'. The map must be open.
-spec read(spec()) -> contents().
read(Spec) ->
    gen_server:call(barrel_p2p_entity_spec:fetch(?MODULE, Spec), read, infinity).

%% @doc Has the file written anew with the result of a function, now and whenever it has doubled.
-spec rewrite(spec(), list_keys()) -> ok.
rewrite(Spec, ListKeys) ->
    gen_server:cast(barrel_p2p_entity_spec:fetch(?MODULE, Spec), {rewrite, ListKeys}).

%% @doc Records that a key has got a state.
-spec add(spec(), key(), fence()) -> ok.
add(Spec, Key, Fence) ->
    send({add, Key, Fence}, Spec).

%% @doc Records that a key is deleted, or that its loss is reported.
-spec remove(spec(), key()) -> ok.
remove(Spec, Key) ->
    send({remove, Key}, Spec).

%% @doc Records that a key has got a second version, or has only one again.
-spec note_versions(spec(), key(), single | several) -> ok.
note_versions(Spec, Key, Count) ->
    send({{versions, Key}, Count}, Spec).

%% @doc Records that this node has known another one.
-spec note_meeting(spec()) -> ok.
note_meeting(Spec) ->
    ok = barrel_p2p_entity_spec:publish(has_met_nodes, true, Spec),
    send({has_met_nodes, true}, Spec).

%% @doc Records that this node is in a quorum, and has no incomplete key.
-spec note_complete(spec()) -> ok.
note_complete(Spec) ->
    Now = barrel_p2p_clock:now(millisecond),
    ok = barrel_p2p_entity_spec:publish(complete_at, Now, Spec),
    send({complete_at, Now}, Spec).

send(Change, Spec) ->
    gen_server:cast(barrel_p2p_entity_spec:fetch(?MODULE, Spec), {change, Change}).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init(spec()) -> {ok, #state{}}.
init(Spec) ->
    _ = process_flag(trap_exit, true),
    {ok, #state{spec = Spec}}.

-spec handle_call(read, gen_server:from(), #state{}) -> {reply, contents(), #state{}}.
handle_call(read, _From, #state{spec = #{store := {map, Map}} = Spec} = State) ->
    Appended = append(State),
    File = find_file(Map),
    Contents = read_contents(File, Map),
    ok = barrel_p2p_entity_spec:publish(has_met_nodes, map_get(has_met_nodes, Contents), Spec),
    ok = barrel_p2p_entity_spec:publish(complete_at, map_get(complete_at, Contents), Spec),
    {reply, Contents, Appended#state{file = File}}.

-spec handle_cast({rewrite, list_keys()} | {change, change()}, #state{}) -> {noreply, #state{}}.
handle_cast(_Message, #state{file = none} = State) ->
    {noreply, State};
handle_cast({rewrite, ListKeys}, State) ->
    {noreply, write_anew(State#state{list_keys = ListKeys})};
handle_cast({change, Change}, #state{unwritten = []} = State) ->
    _ = barrel_p2p_routine:send_within(?DELAY_MS, write),
    {noreply, State#state{unwritten = [Change]}};
handle_cast({change, Change}, #state{unwritten = Unwritten} = State) ->
    {noreply, State#state{unwritten = [Change | Unwritten]}}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info(write, #state{unwritten = Unwritten, room = Room, list_keys = ListKeys} = State) when
    length(Unwritten) > Room, ListKeys =/= undefined
->
    {noreply, write_anew(State)};
handle_info(write, State) ->
    {noreply, append(State)};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec terminate(term(), #state{}) -> ok.
terminate(_Reason, State) ->
    _ = append(State),
    ok.

%%%===================================================================
%%% The file
%%%===================================================================

find_file(Map) ->
    Name = "keys-" ++ integer_to_list(barrel_p2p_map_sup:id(Map), 16),
    case {barrel_p2p_map_sup:is_persistent(Map), barrel_p2p_map_internal:dir()} of
        {true, Dir} when Dir =/= undefined -> filename:join(Dir, Name);
        _ -> none
    end.

%% A map without this file is of a cluster, or of an earlier release.
-spec read_contents(binary() | none, barrel_p2p_map:name()) -> contents().
read_contents(File, Map) ->
    Empty = #{
        keys => #{},
        several => #{},
        suspects => unknown,
        has_met_nodes => true,
        complete_at => barrel_p2p_clock:now(millisecond)
    },
    case begins_anew(Map) of
        true -> Empty#{suspects := [], has_met_nodes := false};
        false -> lists:foldl(fun apply_change/2, Empty, read_changes(File))
    end.

%% A map that has never had a write was deleted, unless its file is unreadable or was damaged.
begins_anew(Map) ->
    barrel_p2p_map_mark:select(Map, barrel_p2p_map_mark:new()) =:= [] andalso
        not barrel_p2p_map_damage:is_possible(Map).

read_changes(none) ->
    [];
read_changes(File) ->
    case prim_file:read_file(File) of
        {ok, Bytes} -> check_end(decode(Bytes, []), File);
        {error, Absent} when Absent =:= enoent; Absent =:= enotdir -> [];
        {error, Cause} -> check_end({Cause, []}, File)
    end.

check_end({complete, Changes}, _File) ->
    Changes;
check_end({torn, Changes}, _File) ->
    Changes ++ [{suspects, unknown}];
check_end({Cause, Changes}, File) ->
    ok = barrel_p2p_log:report(warning, "the list of the keys of entities cannot be read whole", #{
        file => File,
        cause => Cause,
        effect => <<"a key whose state this node lacks can look new until a sync has brought it">>,
        remedy => <<"check the disk; the node writes the list anew from its map">>
    }),
    Changes ++ [{suspects, unknown}].

apply_change({add, Key, Fence}, #{keys := Keys} = Contents) -> Contents#{keys := Keys#{Key => Fence}};
apply_change({remove, Key}, #{keys := Keys} = Contents) -> Contents#{keys := maps:remove(Key, Keys)};
apply_change({{versions, Key}, several}, #{several := Several} = Contents) ->
    Contents#{several := Several#{Key => []}};
apply_change({{versions, Key}, single}, #{several := Several} = Contents) ->
    Contents#{several := maps:remove(Key, Several)};
apply_change({Item, Value}, Contents) -> Contents#{Item => Value}.

append(#state{unwritten = []} = State) ->
    State;
append(#state{file = File, unwritten = Unwritten, room = Room} = State) ->
    case file:write_file(File, encode(lists:reverse(Unwritten)), [append, raw, sync]) of
        ok -> State#state{unwritten = [], room = Room - length(Unwritten)};
        {error, _} -> State#state{unwritten = [], room = 0}
    end.

write_anew(#state{spec = Spec, file = File, list_keys = ListKeys} = State) ->
    Items = [{Item, barrel_p2p_entity_spec:fetch(Item, Spec)} || Item <- [has_met_nodes, complete_at]],
    case barrel_p2p_entity_map_survey:attempt(ListKeys, index_has_stopped) of
        index_has_stopped ->
            append(State);
        {Keys, Several} ->
            Changes = lists:append([
                [{suspects, list_lasting_suspects(Spec)} | Items],
                [{add, Key, Fence} || {Key, Fence} <- Keys],
                [{{versions, Key}, several} || Key <- Several]
            ]),
            Room = count_room(barrel_p2p_term_file:replace_bytes(File, encode(Changes)), Changes),
            State#state{unwritten = [], room = Room}
    end.

%% The file is about to describe the damaged map, and would no longer show them.
list_lasting_suspects(#{store := {map, Map}} = Spec) ->
    case barrel_p2p_map_damage:is_possible(Map) of
        true -> barrel_p2p_entity_spec:fetch(suspects, Spec);
        false -> []
    end.

count_room(ok, Changes) -> max(?MIN_ROOM, length(Changes));
count_room({error, _}, _Changes) -> 0.

encode(Changes) ->
    Bytes = term_to_binary(Changes),
    [<<(byte_size(Bytes)):32, (erlang:crc32(Bytes)):32>>, Bytes].

%% A crash can leave the last batch torn, but not the first, which replaces the file.
decode(<<Size:32, Checksum:32, Bytes:Size/binary, Rest/binary>>, Batches) when Size > 0 ->
    case erlang:crc32(Bytes) of
        Checksum -> decode(Rest, [binary_to_term(Bytes) | Batches]);
        _Other when Rest =:= <<>> -> end_early(Batches);
        _Other -> {damaged, join_batches(Batches)}
    end;
decode(<<>>, [_ | _] = Batches) ->
    {complete, join_batches(Batches)};
decode(_Rest, Batches) ->
    end_early(Batches).

end_early([]) -> {damaged, []};
end_early(Batches) -> {torn, join_batches(Batches)}.

join_batches(Batches) ->
    lists:append(lists:reverse(Batches)).
