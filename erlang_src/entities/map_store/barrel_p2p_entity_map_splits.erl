%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process that reports a netsplit whose lost keys cannot all be found.
%%%
%%% {@link barrel_p2p_entity_map_audit} needs the memory of the writers of both sides. So a node that
%%% serves a map writes a <em>note</em> to it for each other such node that becomes unreachable. It
%%% removes the note when that node has been back for long enough for the audit.
%%%
%%% Two notes show a netsplit if each names the author of the other, and neither author had the
%%% other's note. A killed node writes none, and has the note about it before it serves again. If one
%%% of the two authors has stopped, each node reports the netsplit for an hour.
-module(barrel_p2p_entity_map_splits).
-behaviour(gen_server).

%% API
-export([start_link/1, note_entry/2, list/0, finding/1]).
%% Internal, exported for tests
-export([find_splits/1]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-export_type([split/0]).

-type spec() :: barrel_p2p_entity_spec:spec().
-type split() :: {barrel_p2p_entity:name(), WallMs :: integer()}.
%% Names are binaries, so that a note makes no atom.
-type key() :: {Tag :: binary(), {Author :: binary(), Absent :: binary()}, WallMs :: integer()}.
%% `Seen' are the times of the notes about the author that it had.
-type notes() :: #{key() => {Incarnation :: integer(), Seen :: [integer()]}}.
-type state() :: open | reunited | unaudited | orphaned.

-record(state, {
    spec :: spec(),
    map :: barrel_p2p_map:name(),
    %% the reachable nodes that have served the map beside this one
    peers = [] :: [node()],
    keys = #{} :: #{key() => {state(), Since :: integer()}}
}).

-define(TAG, <<"apart">>).
-define(CHECK_MS, 1000).
%% After a netsplit, a note can arrive before its author is a member again.
-define(CONFIRM_MS, 5000).
-define(AUDIT_MS, 15000).
-define(REPORT_MS, 3600000).
%% How long the note of a stopped node waits for the disk of the other side.
-define(KEEP_MS, (7 * 86400000)).
%% The notes that a node writes at once. Both sides choose the first names, and one pair is enough.
-define(MAX_ABSENT, 8).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link(spec()) -> gen_server:start_ret().
start_link(Spec) ->
    gen_server:start_link(?MODULE, Spec, []).

%% @doc Reports a key of the map, which may be that of a note.
-spec note_entry(barrel_p2p_map:key(), spec()) -> ok.
note_entry({?TAG, {_Author, _Absent}, At} = Key, Spec) when is_integer(At), At > 0, At < 1 bsl 47 ->
    gen_server:cast(barrel_p2p_entity_spec:fetch(?MODULE, Spec), {note, Key});
note_entry(_Other, _Spec) ->
    ok.

%% @doc Returns the latest reported netsplit of each kind of local entities.
-spec list() -> [split()].
list() ->
    [{Name, At} || {Name, {Pid, At}} <- barrel_p2p_rows:list(?MODULE), is_process_alive(Pid)].

%% @doc Describes a netsplit for the log and for `doctor'.
-spec finding(split()) -> barrel_p2p_finding:finding().
finding({Name, At}) ->
    What = [
        ["the entities ", barrel_p2p_text:term(Name, 160), " ran on both sides of a netsplit at "],
        calendar:system_time_to_rfc3339(At div 1000, [{offset, "Z"}]),
        ", so each key that both sides changed has lost updates; barrel_p2p losses may not list "
        "those keys, because a node has stopped since"
    ],
    Remedy = "check the keys that were changed then; to lose nothing, use the Raft store or a database",
    barrel_p2p_finding:new(losses_unknown, warning, What, Remedy, #{}).

%% @private Returns the pairs of notes that show a netsplit, each in both orders.
-spec find_splits(notes()) -> [{key(), key()}].
find_splits(Notes) ->
    ByNodes = maps:groups_from_list(fun({{_, Nodes, _}, _}) -> Nodes end, maps:to_list(Notes)),
    [
        {Key, Other}
     || {{_, {Author, Absent}, At} = Key, {_, Seen}} <- maps:to_list(Notes),
        {{_, _, OtherAt} = Other, {_, OtherSeen}} <- maps:get({Absent, Author}, ByNodes, []),
        not lists:member(OtherAt, Seen),
        not lists:member(At, OtherSeen)
    ].

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init(spec()) -> {ok, #state{}}.
init(#{store := {map, Map}} = Spec) ->
    _ = barrel_p2p_routine:send_within(?CHECK_MS, check),
    {ok, #state{spec = Spec, map = Map}}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, {error, unknown_call}, #state{}}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast({note, key()}, #state{}) -> {noreply, #state{}}.
handle_cast({note, Key}, #state{keys = Keys} = State) ->
    {noreply, State#state{keys = maps:merge(#{Key => {open, barrel_p2p_time:now_ms()}}, Keys)}}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info(check, State) ->
    Check = fun() -> check_notes(check_peers(State)) end,
    Checked = barrel_p2p_entity_map_survey:attempt(Check, State),
    _ = barrel_p2p_routine:send_within(?CHECK_MS, check),
    {noreply, Checked};
handle_info(_Message, State) ->
    {noreply, State}.

%%%===================================================================
%%% Writing notes
%%%===================================================================

check_peers(#state{spec = #{name := Name}, peers = Before} = State) ->
    Ring = barrel_p2p_rings:list_nodes(Name),
    case lists:member(node(), Ring) of
        true ->
            {Up, Gone} = lists:partition(fun barrel_p2p_directory:is_member/1, Before),
            Absent = lists:filter(fun barrel_p2p_directory:is_unreachable/1, Gone),
            lists:foreach(fun(Node) -> write_note(Node, State) end, lists:sublist(Absent, ?MAX_ABSENT)),
            State#state{peers = lists:usort(Up ++ Ring) -- [node() | Gone]};
        false ->
            State#state{peers = []}
    end.

%% The map reports its own limits and disk errors.
write_note(Node, #state{map = Map, keys = Keys}) ->
    {Own, Absent} = {atom_to_binary(node()), atom_to_binary(Node)},
    Seen = [At || {_, Nodes, At} <- maps:keys(Keys), Nodes =:= {Absent, Own}],
    Key = {?TAG, {Own, Absent}, os:system_time(millisecond)},
    barrel_p2p_map:put(Map, Key, {barrel_p2p_endpoint:incarnation(), Seen}).

%%%===================================================================
%%% Judging notes
%%%===================================================================

check_notes(#state{keys = Keys} = State) when map_size(Keys) =:= 0 ->
    State;
check_notes(#state{map = Map, keys = Before} = State) ->
    Now = barrel_p2p_time:now_ms(),
    Notes = maps:filtermap(fun(Key, _) -> read_note(Map, Key) end, Before),
    Keys = maps:map(fun(Key, New) -> enter(New, map_get(Key, Before), Now) end, classify(Notes)),
    Confirmed = [At || {{_, _, At}, {unaudited, Since}} <- maps:to_list(Keys), Now - Since >= ?CONFIRM_MS],
    ok = report(Confirmed, State#state.spec),
    Ended = [Key || {Key, {Current, Since}} <- maps:to_list(Keys), has_ended(Current, Now - Since, Key)],
    lists:foreach(fun(Key) -> barrel_p2p_map:remove(Map, Key) end, Ended),
    ok = maybe_fetch_notes(lists:member({reunited, Now}, maps:values(Keys)), Map),
    State#state{keys = Keys}.

read_note(Map, Key) ->
    case barrel_p2p_map:get(Map, Key) of
        {ok, {_Incarnation, Seen} = Note} when length(Seen) >= 0 -> {true, Note};
        _ -> false
    end.

enter(Same, {Same, _Since} = Unchanged, _Now) -> Unchanged;
enter(New, _Old, Now) -> {New, Now}.

-spec classify(notes()) -> #{key() => state()}.
classify(Notes) ->
    Own = {node(), #{status => up, incarnation => barrel_p2p_endpoint:incarnation()}},
    Members = maps:from_list([{atom_to_binary(Node), Row} || {Node, Row} <- [Own | barrel_p2p_directory:rows()]]),
    Alone = maps:map(fun(Key, {Incarnation, _}) -> classify_alone(Key, Incarnation, Members) end, Notes),
    Unaudited = [[Key, Other] || {Key, Other} <- find_splits(Notes), map_get(Key, Alone) =:= orphaned],
    maps:merge(Alone, maps:from_keys(lists:append(Unaudited), unaudited)).

classify_alone({_, {Author, Absent}, _}, Incarnation, Members) ->
    IsOwn = Author =:= atom_to_binary(node()),
    case {maps:get(Author, Members, unknown), maps:get(Absent, Members, unknown)} of
        {#{incarnation := Incarnation}, #{status := up}} when IsOwn -> reunited;
        {#{incarnation := Incarnation, status := up}, _} -> open;
        _ -> orphaned
    end.

has_ended(reunited, Ms, _Key) -> Ms >= ?AUDIT_MS;
has_ended(unaudited, Ms, _Key) -> Ms >= ?REPORT_MS;
has_ended(_Waiting, _Ms, {_, _, At}) -> os:system_time(millisecond) - At >= ?KEEP_MS.

%% On a slow line, the note of the other side could arrive after this one was removed.
maybe_fetch_notes(true, Map) -> barrel_p2p_map_goal:fetch_from_all(barrel_p2p_map_sup:id(Map));
maybe_fetch_notes(false, _Map) -> ok.

report([], #{name := Name}) ->
    barrel_p2p_rows:remove(?MODULE, Name);
report(Times, #{name := Name}) ->
    At = lists:max(Times),
    case barrel_p2p_rows:get(?MODULE, Name) of
        {Pid, Reported} when Pid =:= self(), Reported >= At ->
            ok;
        _ ->
            ok = barrel_p2p_rows:put(?MODULE, Name, {self(), At}),
            #{id := Id, what := What, remedy := Remedy} = finding({Name, At}),
            barrel_p2p_log:report(error, What, #{finding => Id, remedy => Remedy})
    end.
