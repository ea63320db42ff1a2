%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Notices that a deployed node begins empty beside the data of a node that does not run.
%%%
%%% Most likely that is its own data under a former name. The node applies the revocations in it,
%%% and reports an error until the directory is removed or used again. The file `unused' beside the
%%% maps carries the report over restarts. The functions run in the calling process.
-module(barrel_p2p_unused_data).
-behaviour(barrel_p2p_finding).

%% API
-export([search/3, report/0, is_empty/1]).
%% Callbacks
-export([facts/0, findings/1]).

-include_lib("kernel/include/file.hrl").

%% The times change when a node uses the directory.
-type found() :: {Dir :: binary(), Times :: [integer() | none]}.

-define(STORES, "stores.redb").
-define(INCARNATION, "node.incarnation").
-define(RECORD, "unused").
%% A volume gains a directory with each deploy, and the finding must stay readable.
-define(MAX_LISTED, 10).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Searches for a member whose endpoint is about to open. Works in early boot.
-spec search(Name :: binary(), barrel_p2p_settings:settings(), Tokens) -> ok when
    Tokens :: barrel_p2p_nif:tokens() | undefined.
search(Name, #{auth_key_dir := KeyDir} = Settings, Tokens) ->
    MapDir = barrel_p2p_config:get(barrel_p2p_map_data_dir, Name),
    HasStores = last_write([MapDir, ?STORES]) =/= none,
    HasKeys = last_write([KeyDir, ?INCARNATION]) =/= none,
    IsNode = barrel_p2p_mode:is_deployed() andalso not barrel_p2p_vm:is_tool(),
    case IsNode andalso not (HasStores andalso HasKeys) of
        true ->
            Unused = find_unused(Name, Settings),
            Statements = read_revocations([Dir || {Dir, _} <- Unused], Tokens),
            Distinct = lists:ukeysort(2, Statements),
            lists:foreach(fun(Statement) -> apply_revocations(Statement, Tokens) end, Distinct),
            Found = [
                {Dir, times(Dir)}
             || {Dir, HasEntries} <- Unused, HasEntries orelse lists:keymember(Dir, 1, Statements)
            ],
            case HasStores of
                true -> ok;
                false -> persistent_term:put({?MODULE, MapDir}, Found)
            end;
        false ->
            ok
    end.

%% @doc Logs the finding, and records it for the next start. The gossip node must have started,
%% because it creates the directory.
-spec report() -> ok.
report() ->
    case facts() of
        [] ->
            ok;
        Found ->
            %% The maps report a disk that fails.
            _ = file:write_file(record_file(), term_to_binary(Found), [raw, sync]),
            #{id := Id, what := What, remedy := Remedy} = finding(Found),
            barrel_p2p_log:report(error, What, #{finding => Id, remedy => Remedy})
    end.

%% @doc Whether a stopped node has this directory, and no entry in its maps.
-spec is_empty(Dir :: binary()) -> boolean().
is_empty(Dir) ->
    Own = filename:dirname(barrel_p2p_config:get(barrel_p2p_map_data_dir)),
    lists:member({Dir, false, false}, list_unused([filename:dirname(Dir)], Own)).

%%%===================================================================
%%% Callbacks
%%%===================================================================

%% @doc The directories beside which this node began and that are still unused, newest first.
-spec facts() -> [found()].
facts() ->
    [Found || {Dir, Times} = Found <- recall(), times(Dir) =:= Times orelse is_own(Dir)].

%% @doc Evaluates the facts.
-spec findings([found()]) -> [barrel_p2p_finding:finding()].
findings([]) -> [];
findings(Found) -> [finding(Found)].

%%%===================================================================
%%% Internal
%%%===================================================================

finding(Found) ->
    Dirs = [Dir || {Dir, _Times} <- lists:sublist(Found, ?MAX_LISTED)],
    What = [
        "this node began with no data, and does not use what a stopped node has stored in ",
        lists:join(", ", Dirs)
    ],
    Remedy = [
        "if that was this node under another name, restart it with BARREL_P2P_NODE_DIR=", hd(Dirs),
        " or the key node_dir. If all nodes began empty, stop them all first, or their new values "
        "replace the stored ones. If it is another node, start that one. If you do not need that "
        "data, move the directory to an archive"
    ],
    barrel_p2p_finding:new(began_empty, error, What, Remedy, #{count => length(Found)}).

%% Without the setting, a `node_dir' counts too, because the variable may have been forgotten. With
%% it, the parent counts too, because that may have been `data_dir'. A `node_dir' beside the own one
%% is normally that of another node.
find_unused(Name, #{node_dir := undefined, data_dir := DataDir}) ->
    Unused = list_unused([DataDir], filename:join(DataDir, Name)),
    [{Dir, HasEntries} || {Dir, _IsNodeDir, HasEntries} <- Unused];
find_unused(Name, #{node_dir := Own, data_dir := DataDir}) ->
    Inside = list_unused([Own], Own),
    MayBeOwn = fun({Dir, IsNodeDir, _HasEntries}) ->
        not IsNodeDir orelse Dir =:= filename:dirname(Own) orelse has_name(Dir, Name)
    end,
    Outside = lists:filter(MayBeOwn, list_unused([DataDir, filename:dirname(Own)], Own)),
    [{Dir, HasEntries} || {Dir, _IsNodeDir, HasEntries} <- lists:uniq(Inside ++ Outside)].

%% This node has used the directory in between, and has lost the setting again.
is_own(Dir) ->
    has_name(Dir, atom_to_binary(node())).

has_name(Dir, Name) ->
    prim_file:read_file(filename:join(Dir, "node.name")) =:= {ok, <<Name/binary, "\n">>}.

%% Fences follow the clock, so a node loses nothing with them.
list_unused(Parents, Own) ->
    barrel_p2p_nif:node_dir_unused(Parents, Own, barrel_p2p_nif:map_id(<<"barrel_p2p_fences">>)).

read_revocations(_Dirs, undefined) ->
    [];
read_revocations(Dirs, Tokens) ->
    #{authority := Authority} = barrel_p2p_nif:token_status(Tokens),
    Read = fun(Dir) ->
        case prim_file:read_file(filename:join([Dir, "keys", <<"revoked-", Authority/binary>>])) of
            {ok, Statement} ->
                {true, {Dir, Statement}};
            {error, enoent} ->
                false;
            {error, Reason} ->
                ok = report_unapplied(Dir, Reason),
                false
        end
    end,
    lists:filtermap(Read, Dirs).

apply_revocations({Dir, Statement}, Tokens) ->
    case barrel_p2p_nif:token_revoke(Tokens, Statement) of
        {ok, _Ids} -> ok;
        {error, {_Code, Text}} -> report_unapplied(Dir, Text)
    end.

report_unapplied(Dir, Reason) ->
    barrel_p2p_log:report(error, "the revocations that a stopped node has stored cannot be read", #{
        directory => Dir,
        reason => Reason,
        remedy => <<"run barrel_p2p token revoke again, or this node may admit a revoked token">>
    }).

recall() ->
    Key = {?MODULE, barrel_p2p_config:get(barrel_p2p_map_data_dir)},
    case {barrel_p2p_endpoint:name(undefined), persistent_term:get(Key, unsearched)} of
        {undefined, _} -> [];
        {_Member, unsearched} -> read_record();
        {_Member, Found} -> Found
    end.

read_record() ->
    try
        {ok, Bytes} = prim_file:read_file(record_file()),
        [_ | _] = binary_to_term(Bytes, [safe])
    catch
        error:_MissingOrDamaged -> []
    end.

record_file() ->
    filename:join(barrel_p2p_config:get(barrel_p2p_map_data_dir), ?RECORD).

times(Dir) ->
    [last_write([Dir, "keys", ?INCARNATION]), last_write([Dir, "maps", ?STORES])].

last_write(Parts) ->
    case prim_file:read_file_info(filename:join(Parts), [{time, posix}]) of
        {ok, #file_info{mtime = Time}} -> Time;
        {error, _} -> none
    end.
