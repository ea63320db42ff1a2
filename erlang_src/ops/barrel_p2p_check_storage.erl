%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The part of the start-up check that reports what a node cannot keep or does not find on its disk. Runs in the caller.
-module(barrel_p2p_check_storage).

-include_lib("kernel/include/file.hrl").

%% API
-export([facts/0, findings/1]).

-export_type([facts/0]).

-type facts() :: #{
    trust => barrel_p2p_nif:trust_mode(),
    %% Whether `BARREL_P2P_NODE_DIR' is empty, and no key takes its place.
    has_empty_variable => boolean(),
    %% Whether a key is in `auth_key_file' or in the key directory.
    has_key => boolean(),
    %% The directories that this node may not write.
    denied => #{keys => binary(), maps => binary()},
    key_file => {binary(), Mode :: non_neg_integer()} | undefined,
    token_file => {binary(), Mode :: non_neg_integer()} | undefined,
    %% Stored state in the default directories, where `node_dir' or `data_dir' has taken their place.
    unused => [{Old :: binary(), InUse :: binary()}]
}.

-define(RESTRICT_MODE,
    "give it mode 0400 or 0440; for a Secret of Kubernetes set defaultMode: 0440 and an fsGroup"
).

%% @doc Looks at the directories of this node. A client or a VM without a name has none.
-spec facts() -> facts().
facts() ->
    case barrel_p2p_naming:is_member() of
        true -> member_facts();
        false -> #{}
    end.

member_facts() ->
    [KeyDir, KeyFile] = [barrel_p2p_settings:value(Key) || Key <- [auth_key_dir, auth_key_file]],
    MapDir = barrel_p2p_config:get(barrel_p2p_map_data_dir),
    #{
        trust => barrel_p2p_settings:trust_mode(),
        has_empty_variable =>
            os:getenv("BARREL_P2P_NODE_DIR") =:= "" andalso not barrel_p2p_config:configured(node_dir),
        has_key => KeyFile =/= undefined orelse identify(KeyDir, "node.key") =/= none,
        denied => maps:filter(fun(_, Dir) -> is_denied(Dir) end, #{keys => KeyDir, maps => MapDir}),
        key_file => with_mode(KeyFile),
        token_file => with_mode(find_token_file()),
        unused => find_unused(barrel_p2p_config:node_dir(node()), KeyFile, KeyDir, MapDir)
    }.

%% A missing directory is created in its nearest ancestor.
is_denied(Dir) ->
    case {prim_file:read_file_info(Dir), filename:dirname(Dir)} of
        {{ok, #file_info{type = directory, access = Access}}, _} -> Access =/= read_write andalso Access =/= write;
        {{error, Reason}, Parent} when Reason =:= enoent orelse Reason =:= eacces, Parent =/= Dir -> is_denied(Parent);
        _ -> false
    end.

find_token_file() ->
    case barrel_p2p_token:status() of
        #{source := {file, File}} -> File;
        _NoneOrText -> undefined
    end.

with_mode(File) ->
    case File =/= undefined andalso prim_file:read_file_info(File) of
        {ok, #file_info{mode = Mode}} -> {File, Mode band 8#7777};
        _ -> undefined
    end.

find_unused(undefined, undefined, KeyDir, MapDir) ->
    unused(auth_key_dir, KeyDir, default_data_dir(), "keys", "node.key") ++
        unused_maps(MapDir, default_data_dir());
find_unused(undefined, _KeyFile, _KeyDir, MapDir) ->
    unused_maps(MapDir, default_data_dir());
find_unused(_NodeDir, _KeyFile, _KeyDir, MapDir) ->
    case identify(MapDir, "stores.redb") of
        %% With another carrier, the first check precedes the move.
        none -> [];
        _ -> unused_maps(MapDir, barrel_p2p_config:get(data_dir))
    end.

default_data_dir() ->
    maps:get(data_dir, barrel_p2p_config:defaults()).

%% A start that was refused for its missing `node_dir' leaves a file without entries.
unused_maps(MapDir, DataDir) ->
    Found = unused(barrel_p2p_map_data_dir, MapDir, DataDir, "maps", "stores.redb"),
    [Pair || {Old, _InUse} = Pair <- Found, not barrel_p2p_unused_data:is_empty(filename:dirname(Old))].

unused(Key, InUse, DataDir, Leaf, Name) ->
    Old = barrel_p2p_config_dirs:named_dir(DataDir, node(), Leaf),
    IsOther = not lists:member(identify(Old, Name), [none, identify(InUse, Name)]),
    case IsOther andalso not barrel_p2p_config:configured(Key) of
        true -> [{Old, InUse}];
        false -> []
    end.

%% Links and mounts give one file several names.
identify(Dir, Name) ->
    case prim_file:read_file_info(filename:join(Dir, Name)) of
        {ok, #file_info{major_device = Device, inode = Inode}} -> {Device, Inode};
        {error, _} -> none
    end.

%% @doc Evaluates the facts.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(Facts) ->
    Checks = [
        fun empty_variable/1, fun key_not_kept/1, fun not_writable/1, fun unused_data/1, fun key_file/1,
        fun token_file/1
    ],
    lists:append([Check(Facts) || Check <- Checks]).

key_not_kept(#{has_key := false, denied := #{keys := Dir}, trust := Trust}) when Trust =/= off ->
    [
        barrel_p2p_finding:new(
            key_not_kept,
            warning,
            "the key of this node is only in memory: after a restart it has a new one, and peers that have pinned this one refuse it",
            "set node_dir to a volume, or auth_key_file to a mounted secret, or auth_enabled to false on all nodes",
            #{directory => Dir}
        )
    ];
key_not_kept(_) ->
    [].

not_writable(#{denied := Denied, trust := Trust}) ->
    Pins = [{Dir, "the keys of its peers, so after a restart each of them is a first contact"} || Trust =:= tofu, #{keys := Dir} <- [Denied]],
    Stores = [
        {Dir, "persistent maps, jobs and fences, so their writes return an error and it grants no lease for a quorum"}
     || #{maps := Dir} <- [Denied]
    ],
    {Dirs, Losses} = lists:unzip(Pins ++ Stores),
    [
        barrel_p2p_finding:new(
            not_writable,
            notice,
            ["this node may not write its directories. It cannot keep ", lists:join("; nor ", Losses)],
            "if you need any of that, set node_dir to a directory that the user of this node may write",
            #{directories => iolist_to_binary(lists:join(" and ", Dirs))}
        )
     || Dirs =/= []
    ];
not_writable(_) ->
    [].

unused_data(Facts) ->
    [
        barrel_p2p_finding:new(
            unused_data,
            warning,
            ["this node has stored data in ", Old, ", and does not use it because node_dir or data_dir is set"],
            unused_remedy(filename:basename(Old), InUse),
            #{directory => Old}
        )
     || {Old, InUse} <- maps:get(unused, Facts, [])
    ].

%% Both directories may have entries that the other lacks, so neither may replace the other.
unused_remedy(<<"maps">>, _InUse) ->
    "if that is the data you need, stop all nodes, and set node_dir of each to the parent of its "
    "directory. Otherwise move it to an archive. Do not let nodes with the old and the new data "
    "meet: of each key, only the later value would remain";
unused_remedy(_Keys, InUse) ->
    ["stop the node, and put that directory in the place of ", InUse, "; or delete it"].

empty_variable(#{has_empty_variable := true}) ->
    What = "BARREL_P2P_NODE_DIR is empty, so this node would run without the data in its node_dir",
    Remedy = "set it to the directory of this node, or unset it if the node has none",
    [barrel_p2p_finding:new(empty_node_dir, fatal, What, Remedy, #{})];
empty_variable(_) ->
    [].

key_file(#{key_file := {File, Mode}}) when Mode band 8#004 =/= 0 ->
    [
        barrel_p2p_finding:new(
            key_file_readable,
            warning,
            "the mode of auth_key_file lets every user read the secret key",
            ?RESTRICT_MODE,
            #{file => File}
        )
    ];
key_file(_) ->
    [].

token_file(#{token_file := {File, Mode}}) when Mode band 8#004 =/= 0 ->
    What = ["the mode of ", File, " lets every user read the token, and so run code on all nodes"],
    [barrel_p2p_finding:new(token_file_readable, warning, What, ?RESTRICT_MODE, #{file => File})];
token_file(_) ->
    [].
