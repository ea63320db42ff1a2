%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The file `store-*' beside the maps, which names the store that entities last
%%% used on this node. The functions run in the caller, and wait for the disk.
%%%
%%% In a rolling deploy, a partition refuses a changed store. After a stop of all nodes only this file
%%% shows that the keys would look new. The traits of a store say whether a change is refused.
-module(barrel_p2p_entity_store_file).

%% API
-export([check/1, write/1]).

-type options() :: #{
    name := barrel_p2p_entity:name(), module := module(), store := barrel_p2p_entity:store(), _ => _
}.

%% @doc Checks that entities may start with their store. A test may change it within one VM.
-spec check(options()) -> ok | {error, {store_changed, From :: term(), Remedy :: binary()}}.
check(#{store := Store} = Options) ->
    case lists:filter(fun({_File, Note}) -> is_abandoned(Note, Store) end, list_former(Options)) of
        [] -> ok;
        [{File, Former} | _] -> refuse(Former, File)
    end.

%% @doc Notes a store that has begun to serve. A disk that refuses this is reported elsewhere.
-spec write(options()) -> ok.
write(#{name := Name} = Options) ->
    File = find_file(Name),
    Note = maps:with([name, module, store], Options),
    case read(File) of
        no_directory ->
            ok;
        {ok, Note} ->
            ok;
        _ ->
            _ = barrel_p2p_term_file:replace(File, Note),
            ok
    end.

%% Entities with a new name may be the former ones of their module.
list_former(#{name := Name, module := Module, store := Store}) ->
    Own = find_file(Name),
    IsNoted = read_trait(Store) =/= unnoted,
    case read(Own) of
        no_directory ->
            [];
        {ok, Note} ->
            [{Own, Note}];
        %% other stores get no file, so their entities are new at each start
        {error, _} when IsNoted ->
            Notes = [{File, read(File)} || File <- list_files(filename:dirname(Own))],
            [{File, Note} || {File, {ok, #{module := Same} = Note}} <- Notes, Same =:= Module];
        {error, _} ->
            []
    end.

is_abandoned(#{name := Name, store := Before}, Store) ->
    Before =/= Store andalso
        lists:member(guarded, [read_trait(Before), read_trait(Store)]) andalso
        barrel_p2p_entity_spec:find(Name) =:= undefined.

read_trait(Store) ->
    map_get(on_disk, barrel_p2p_entity_adapter:describe(Store)).

refuse(#{name := Name, store := Before}, File) ->
    Remedy = <<
        "start the former entities first, with their name and store, and move their keys to entities "
        "with another name; to begin without their states, delete ", File/binary
    >>,
    What = "entities do not start, because their store has changed and their keys would look new",
    ok = barrel_p2p_log:report(error, What, #{former_name => Name, former_store => Before, remedy => Remedy}),
    {error, {store_changed, Before, Remedy}}.

list_files(Dir) ->
    case file:list_dir(Dir) of
        {ok, Names} -> [filename:join(Dir, Name) || "store-" ++ _ = Name <- Names];
        {error, _} -> []
    end.

read(undefined) -> no_directory;
read(File) -> barrel_p2p_term_file:read(File).

find_file(Name) ->
    Digest = binary:encode_hex(erlang:md5(barrel_p2p_canonical:encode(Name))),
    case barrel_p2p_map_internal:dir() of
        undefined -> undefined;
        Dir -> filename:join(Dir, <<"store-", Digest/binary>>)
    end.
