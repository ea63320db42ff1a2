%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about the file in which maps with `persist' are kept.
-module(barrel_p2p_doctor_map_file).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).

-export_type([facts/0]).

-type facts() :: #{
    %% the file of the stores
    disk := barrel_p2p_map_sup:disk(),
    is_yielding => boolean(),
    %% damaged files that the node has set aside, oldest first
    damaged => [file:filename_all()],
    %% the maps with damaged entries that no other node has sent again
    missing => [{barrel_p2p_map:name(), barrel_p2p_map_damage:keys()}],
    %% maps with `persist'
    persistent := [barrel_p2p_map:name()],
    %% those of the library, which a node also opens when only other nodes use them
    internal => [barrel_p2p_map:name()],
    %% the persistent maps whose file is unreadable, with the cause
    unread := [{barrel_p2p_map:name(), Cause :: binary()}]
}.

-define(MAX_SHOWN, 10).

%% @doc Collects the state of the file and of the maps.
-spec facts() -> facts().
facts() ->
    Persistent = lists:filter(fun barrel_p2p_map_sup:is_persistent/1, names()),
    #{
        disk => barrel_p2p_map_sup:disk(),
        is_yielding => barrel_p2p_ring_disk_health:is_yielding(),
        damaged => barrel_p2p_map_damage:list_files(),
        missing => list_missing(Persistent),
        persistent => Persistent,
        internal => [Name || Name <- Persistent, {ok, #{options := #{internal := true}}} <- [barrel_p2p_map_sup:find(Name)]],
        unread => [{Name, Cause} || Name <- Persistent, {ok, Cause} <- [barrel_p2p_map_sup:find_unreadable(Name)]]
    }.

%% @doc Evaluates the facts.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(#{missing := [_ | _] = Missing} = Facts) ->
    lists:map(fun missing/1, Missing) ++ findings(Facts#{missing := []});
findings(#{damaged := [_ | _] = Files} = Facts) ->
    [damaged(Files) | findings(Facts#{damaged := []})];
findings(#{is_yielding := true, disk := Disk} = Facts) ->
    findings(Facts#{is_yielding := false}) ++ [yielding(Disk)];
findings(#{disk := ok, unread := []}) ->
    [];
findings(#{disk := ok, unread := [{_, Cause} | _] = Unread}) ->
    [
        barrel_p2p_finding:new(
            map_file,
            error,
            io_lib:format("~ts: maps are kept in memory only: ~ts", [Cause, names([Name || {Name, _} <- Unread])]),
            "set barrel_p2p_map_data_dir to a directory that no other node uses, and start the node again",
            #{maps => [Name || {Name, _} <- Unread]}
        )
    ];
%% Without such a map, `not_writable' says what the node cannot keep.
findings(#{disk := {error, #{denied := Denied, text := Text, file := File, remedy := Remedy}}} = Facts) when Denied =/= false ->
    Maps = maps:get(persistent, Facts) -- maps:get(internal, Facts, []),
    What = [Text, "; writes into these maps return an error: ", names(Maps)],
    [barrel_p2p_finding:new(map_file, error, What, [Remedy, ", and restart the node"], #{file => File, maps => Maps}) || Maps =/= []];
findings(#{disk := {error, #{text := Text, file := File, remedy := Remedy}}, persistent := Maps}) ->
    {Level, Effect} =
        case Maps of
            [] -> {warning, "the members that this node rejoins after a restart are not saved"};
            _ -> {error, ["writes into these maps are not durable, and return an error: ", names(Maps)]}
        end,
    [
        barrel_p2p_finding:new(
            map_file,
            Level,
            io_lib:format("~ts; ~ts", [Text, Effect]),
            io_lib:format("~ts; the node tries the file again every few seconds", [Remedy]),
            #{file => File, maps => Maps}
        )
    ].

%%%===================================================================
%%% Internal
%%%===================================================================

list_missing(Maps) ->
    All = [{Map, barrel_p2p_map_damage:keys(Map)} || Map <- Maps],
    [Missing || {_Map, Keys} = Missing <- All, Keys =/= []].

missing({Map, Keys}) ->
    What = io_lib:format(
        "the disk has damaged entries of the map ~ts, and no other node has sent them again: ~ts",
        [barrel_p2p_text:term(Map), describe_keys(Keys)]
    ),
    barrel_p2p_finding:new(map_entries_damaged, error, What, barrel_p2p_map_damage:remedy(), #{map => Map}).

describe_keys(unknown) ->
    "their keys are unknown; an entity that may have had one of them does not start";
describe_keys(Keys) when length(Keys) =< ?MAX_SHOWN ->
    format_keys(Keys);
describe_keys(Keys) ->
    io_lib:format("~ts and ~b more", [format_keys(lists:sublist(Keys, ?MAX_SHOWN)), length(Keys) - ?MAX_SHOWN]).

format_keys(Keys) ->
    lists:join(", ", lists:map(fun barrel_p2p_admin_text:key/1, Keys)).

damaged(Files) ->
    What = io_lib:format(
        "the file of the maps was damaged, so this node may have lost stored entries; it is kept as ~ts",
        [lists:last(Files)]
    ),
    Remedy =
        "start the other nodes that keep these maps, or restore a backup if there are none; "
        "then delete the files stores.redb.corrupt-*, or move them to another directory",
    barrel_p2p_finding:new(map_file_damaged, warning, What, Remedy, #{files => Files}).

yielding(ok) ->
    What = "the disk of this node works again, but other nodes still have its work",
    Remedy = "wait: the work returns after 10 s, or up to 5 minutes if the disk has failed repeatedly",
    barrel_p2p_finding:new(work_yielded, notice, What, Remedy, #{});
yielding({error, #{remedy := Remedy}}) ->
    What = "this node cannot save, so it keeps only the work that no node with a working disk runs",
    barrel_p2p_finding:new(work_yielded, warning, What, [Remedy, "; the work then returns"], #{}).

%% Returns [] if the application is not running.
names() ->
    try
        barrel_p2p_map_sup:names()
    catch
        error:badarg -> []
    end.

names(Maps) ->
    lists:join(", ", [barrel_p2p_text:term(Map) || Map <- Maps]).
