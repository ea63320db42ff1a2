%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The file `store-*' beside the maps, which names the map or the Raft group that entities last
%%% used on this node. The functions run in the caller, and wait for the disk.
%%%
%%% In a rolling deploy, a partition refuses a changed store. After a stop of all nodes only this file
%%% shows that the keys would look new. It guards the changes to and from a Raft group.
-module(barrel_p2p_entity_store_file).

%% API
-export([check/1, write/1]).

-type options() :: #{name := barrel_p2p_entity:name(), store := barrel_p2p_entity:store(), _ => _}.

%% @doc Checks that entities may start with their store. A test may change it within one VM.
-spec check(options()) -> ok | {error, {store_changed, From :: term(), Remedy :: binary()}}.
check(#{name := Name, store := Store}) ->
    File = find_file(Name),
    case {read(File), barrel_p2p_slots:get({entities, Name})} of
        {{ok, Before}, undefined} when Before =/= Store ->
            case lists:any(fun barrel_p2p_entity_options:is_raft/1, [Before, Store]) of
                true -> refuse(Name, Before, File);
                false -> ok
            end;
        _ ->
            ok
    end.

%% @doc Notes a store that has begun to serve. A disk that refuses this is reported elsewhere.
-spec write(options()) -> ok.
write(#{name := Name, store := Store}) ->
    File = find_file(Name),
    case read(File) of
        no_directory ->
            ok;
        {ok, Store} ->
            ok;
        _ ->
            _ = barrel_p2p_term_file:replace(File, Store),
            ok
    end.

refuse(Name, Before, File) ->
    Remedy = <<
        "set the former store again, and copy the keys to entities with another name; to begin "
        "without their states, delete ", File/binary
    >>,
    What = "entities do not start, because their store has changed and their keys would look new",
    ok = barrel_p2p_log:report(error, What, #{entities => Name, former_store => Before, remedy => Remedy}),
    {error, {store_changed, Before, Remedy}}.

read(undefined) -> no_directory;
read(File) -> barrel_p2p_term_file:read(File).

find_file(Name) ->
    Digest = binary:encode_hex(erlang:md5(barrel_p2p_canonical:encode(Name))),
    case barrel_p2p_coordination_map:dir() of
        undefined -> undefined;
        Dir -> filename:join(Dir, <<"store-", Digest/binary>>)
    end.
