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
%% `From' is `unknown' if a file that may name the former store cannot be read.
-spec check(options()) -> ok | {error, {store_changed, From :: term(), Remedy :: binary()}}.
check(Options) ->
    case lists:filter(fun({_File, Read}) -> is_abandoned(Read, Options) end, list_former(Options)) of
        [] -> ok;
        [{File, {ok, Former}} | _] -> refuse(Former, File);
        [{File, {error, Cause}} | _] -> refuse_unread(Cause, File)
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
        %% other stores get no file, so their entities are new at each start
        absent when IsNoted ->
            Notes = [{File, read(File)} || File <- list_files(filename:dirname(Own))],
            lists:filter(fun({_File, Read}) -> may_be_of(Module, Read) end, Notes);
        absent ->
            [];
        Read ->
            [{Own, Read}]
    end.

may_be_of(Module, {ok, #{module := Noted}}) -> Noted =:= Module;
may_be_of(_Module, {error, _}) -> true;
may_be_of(_Module, absent) -> false.

is_abandoned({error, _}, #{name := Name}) ->
    barrel_p2p_entity_spec:find(Name) =:= undefined;
is_abandoned({ok, #{name := Name, store := Before}}, #{store := Store}) ->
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
    Fields = #{former_name => barrel_p2p_redact:term(Name), former_store => Before, remedy => Remedy},
    ok = barrel_p2p_log:report(error, What, Fields),
    {error, {store_changed, Before, Remedy}}.

refuse_unread(Cause, File) ->
    Remedy = <<
        "check the disk; if no entities have changed their name or store since their last run, delete ",
        File/binary
    >>,
    What = "entities do not start, because the file that names their last store cannot be read",
    ok = barrel_p2p_log:report(error, What, #{cause => Cause, remedy => Remedy}),
    {error, {store_changed, unknown, Remedy}}.

%% A temporary file has an extension.
list_files(Dir) ->
    case file:list_dir(Dir) of
        {ok, Names} -> [filename:join(Dir, Name) || "store-" ++ _ = Name <- Names, filename:extension(Name) =:= ""];
        {error, _} -> []
    end.

read(undefined) ->
    no_directory;
read(File) ->
    %% The maps report a directory that cannot be read.
    case filelib:is_regular(File, prim_file) of
        true -> barrel_p2p_term_file:read(File);
        false -> absent
    end.

find_file(Name) ->
    Digest = binary:encode_hex(erlang:md5(barrel_p2p_canonical:encode(Name))),
    case barrel_p2p_map_internal:dir() of
        undefined -> undefined;
        Dir -> filename:join(Dir, <<"store-", Digest/binary>>)
    end.
