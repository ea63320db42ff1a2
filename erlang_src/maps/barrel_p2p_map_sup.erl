%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Supervises the map processes and keeps the index of open maps.
%%%
%%% <pre>
%%% barrel_p2p_map_sup (one_for_one, 20 restarts in 10 s)
%%%   barrel_p2p_map_server   one for each map
%%% </pre>
%%%
%%% The supervisor owns the table of each map, so reads keep working while a map's process restarts.
%%% The supervisor of the application inherits these tables, and owns the index of maps and their subscribers.
%%% So a restart of this supervisor opens the same maps again. Configured maps start with the application.
%%% Others are added at run time and stay until they are deleted.
%%%
%%% It starts before `barrel_p2p_gossip', so maps survive a restart of that process and are opened
%%% again in the new gossip node.
-module(barrel_p2p_map_sup).
-behaviour(supervisor).

%% The terms of this folder:
%% - loaded map: a replica from the file that the application has not opened.
%% - expected map: a map that the cluster had when this node joined, and that this node has not
%%   fetched yet.

%% API
-export([start_link/0, await_files/1, start_map/2, keep_map/2, stop_map/1, find/1, find_table/1, find_pid/1, pids/0, names/0]).
-export([subscribers/1, add_subscriber/2, remove_subscriber/2, set_pid/4, find_inbox/1]).
-export([set_file/2, find_unreadable/1, set_disk/1, disk/0, set_hidden/2, hidden/0, count_hidden/1]).
-export([is_persistent/1]).
-export([id/1, set_synced/2, find_synced/1, set_note/3, find_note/2, renew_replicas/0, find_replica/1]).
-export([find_gossip_node/0, set_loaded/0, is_loaded/0, unnamed/0]).
%% supervisor
-export([init/1]).
%% Internal, run in a supervisor
-export([create_tables/0, start_server/2]).

-type entry() :: #{table := ets:table(), options := barrel_p2p_map:options(), pid := pid() | undefined}.
-export_type([entry/0]).

%% The state of the file that holds the persistent stores. `denied' is set if the node may not write it since its
%% start, which is no fault while no map needs it.
-type disk() :: ok | {error, #{text := binary(), file := binary(), remedy := binary(), denied := read_only | permission | false}}.
-export_type([disk/0]).

%% Whether a map has loaded its entries from the file. Always `read' without `persist'.
-type file() :: read | reading | {unreadable, Cause :: binary()}.
-export_type([file/0]).

%% The name of a map, or the id of one that only {@link barrel_p2p_map_stored} has loaded.
-type label() :: barrel_p2p_map:name() | non_neg_integer().
-export_type([label/0]).

%% {{map, Name}, entry()}, {{table, Name}, ets:table(), file()}, {{id, Id}, pid()}, {{subscriber, Name, pid()}},
%% {disk, disk()}, {{hidden, Name}, barrel_p2p_hidden:table()}, {{synced, Name}, Epoch},
%% {{note, label(), Subject}, term()}, {gossip_node, reference()}, {loaded, true},
%% {{inbox, Id}, barrel_p2p_map_inbox:inbox()}
-define(MAPS, barrel_p2p_maps).

-spec start_link() -> {ok, pid()} | ignore | {error, term()}.
start_link() ->
    supervisor:start_link({local, ?MODULE}, ?MODULE, []).

%% @doc Waits until every persistent map has read its file or found it unreadable. After `Ms'
%% milliseconds it logs a warning and returns.
-spec await_files(Ms :: non_neg_integer()) -> ok.
await_files(Ms) ->
    Until = {abs, erlang:monotonic_time(millisecond) + Ms},
    Persistent = [{Name, Pid} || Name <- names(), {ok, #{options := #{persist := true}, pid := Pid}} <- [find(Name)]],
    Requests = [{Name, barrel_p2p_map_server:request_open(Pid)} || {Name, Pid} <- Persistent],
    case [Name || {Name, Request} <- Requests, gen_server:receive_response(Request, Until) =:= timeout] of
        [] ->
            ok;
        Late ->
            barrel_p2p_log:report(warning, "maps are still being read from their file", #{
                maps => Late,
                effect => <<"until then map_get answers {error, {disk, Text}} for keys that were not read yet">>
            })
    end.

%% @doc Starts a map unless it is running, and waits until it is open and has read its file.
-spec start_map(barrel_p2p_map:name(), barrel_p2p_map:options()) -> {ok, pid()} | {error, term()}.
start_map(Name, Options) ->
    case supervisor:start_child(?MODULE, child(Name, Options)) of
        {ok, Pid} ->
            Opened = await_open(Pid),
            %% A new map that fails to open is removed. After a disk error it is open in memory, so it is closed first.
            _ = is_disk_error(Opened) andalso barrel_p2p_map_server:close(Pid),
            _ = Opened =:= {ok, Pid} orelse remove(Name),
            Opened;
        {error, {already_started, Pid}} ->
            await_open(Pid);
        {error, Reason} ->
            {error, Reason}
    end.

%% @doc Starts a map unless it is running. Like a configured map, it stays even if it fails to open.
-spec keep_map(barrel_p2p_map:name(), barrel_p2p_map:options()) -> {ok, pid()} | {error, term()}.
keep_map(Name, Options) ->
    case supervisor:start_child(?MODULE, child(Name, Options)) of
        {error, {already_started, Pid}} -> {ok, Pid};
        Result -> Result
    end.

is_disk_error({error, {disk, _}}) -> true;
is_disk_error(_) -> false.

await_open(Pid) ->
    case barrel_p2p_map_server:await_open(Pid) of
        ok -> {ok, Pid};
        {error, _} = Error -> Error
    end.

%% @doc Stops a map and deletes it from the disk. A map that is not running is deleted from the disk too.
-spec stop_map(barrel_p2p_map:name()) -> ok | {error, barrel_p2p_map:error()}.
stop_map(Name) ->
    case find(Name) of
        {ok, #{pid := Pid}} when is_pid(Pid) ->
            case barrel_p2p_map_server:close(Pid) of
                ok ->
                    remove_deleted(Name);
                {error, {disk, _}} = Error ->
                    %% the gossip node has closed the map, and deletes it from the file when the disk works again
                    ok = remove_deleted(Name),
                    Error;
                {error, _} = Error ->
                    Error
            end;
        error when is_atom(Name) ->
            Result = delete_from_disk(id(Name)),
            ok = delete_notes(id(Name)),
            Result;
        _ ->
            ok
    end.

delete_from_disk(Map) ->
    ok = barrel_p2p_map_expected:remove(Map),
    case barrel_p2p_gossip:write(fun(Node, Id) -> barrel_p2p_nif:map_close(Node, Id, Map) end) of
        {error, closed} -> {error, not_listening};
        Result -> Result
    end.

remove_deleted(Name) ->
    ok = remove(Name),
    barrel_p2p_map_expected:remove(id(Name)).

remove(Name) ->
    _ = supervisor:terminate_child(?MODULE, Name),
    _ = supervisor:delete_child(?MODULE, Name),
    Id = id(Name),
    case find(Name) of
        {ok, #{table := Table}} ->
            true = ets:delete(?MAPS, {map, Name}),
            true = ets:delete(?MAPS, {table, Name}),
            true = ets:delete(?MAPS, {id, Id}),
            true = ets:delete(?MAPS, {inbox, Id}),
            true = ets:delete(?MAPS, {hidden, Name}),
            true = ets:delete(?MAPS, {synced, Name}),
            lists:foreach(fun delete_notes/1, [Name, Id]),
            true = ets:match_delete(?MAPS, {{subscriber, Name, '_'}}),
            %% the table is public, so a process other than its owner can delete it
            true = ets:delete(Table),
            ok;
        error ->
            ok
    end.

-spec find(barrel_p2p_map:name()) -> {ok, entry()} | error.
find(Name) ->
    lookup({map, Name}).

%% @doc Like {@link find/1}, but does not copy the options, which may hold a large fun.
-spec find_table(barrel_p2p_map:name()) -> {ok, ets:table(), file()} | error.
find_table(Name) ->
    try ets:lookup(?MAPS, {table, Name}) of
        [{_, Table, File}] -> {ok, Table, File};
        [] -> error
    catch
        %% the application is not running
        error:badarg -> error
    end.

%% @doc Finds the process of a map by its numeric id.
-spec find_pid(Id :: non_neg_integer()) -> {ok, pid()} | error.
find_pid(Id) ->
    lookup({id, Id}).

-spec pids() -> [pid()].
pids() ->
    barrel_p2p_ets:select(?MAPS, [{{{id, '_'}, '$1'}, [], ['$1']}]).

%% @doc Returns the names of the open maps, sorted.
-spec names() -> [barrel_p2p_map:name()].
names() ->
    lists:sort(ets:select(?MAPS, [{{{map, '$1'}, '_'}, [], ['$1']}])).

-spec subscribers(barrel_p2p_map:name()) -> [pid()].
subscribers(Name) ->
    ets:select(?MAPS, [{{{subscriber, Name, '$1'}}, [], ['$1']}]).

-spec add_subscriber(barrel_p2p_map:name(), pid()) -> ok.
add_subscriber(Name, Pid) ->
    true = ets:insert(?MAPS, {{subscriber, Name, Pid}}),
    ok.

-spec remove_subscriber(barrel_p2p_map:name(), pid()) -> ok.
remove_subscriber(Name, Pid) ->
    true = ets:delete(?MAPS, {subscriber, Name, Pid}),
    ok.

%% @doc Sets the process that receives the calls and events of a map.
-spec set_pid(barrel_p2p_map:name(), Id :: non_neg_integer(), pid(), barrel_p2p_map_inbox:inbox()) -> ok.
set_pid(Name, Id, Pid, Inbox) ->
    {ok, Entry} = find(Name),
    true = ets:insert(?MAPS, [{{map, Name}, Entry#{pid := Pid}}, {{id, Id}, Pid}, {{inbox, Id}, Inbox}]),
    ok.

-spec find_inbox(Id :: non_neg_integer()) -> {ok, barrel_p2p_map_inbox:inbox()} | error.
find_inbox(Id) ->
    lookup({inbox, Id}).

%% @doc Records whether a map has loaded its entries from the file.
-spec set_file(barrel_p2p_map:name(), file()) -> ok.
set_file(Name, File) ->
    true = ets:update_element(?MAPS, {table, Name}, {3, File}),
    ok.

%% @doc Returns the cause if the map's file is unreadable.
-spec find_unreadable(barrel_p2p_map:name()) -> {ok, Cause :: binary()} | error.
find_unreadable(Name) ->
    case find_table(Name) of
        {ok, _, {unreadable, Cause}} -> {ok, Cause};
        _ -> error
    end.

%% @doc Records that a map has had its first sync in an epoch of {@link barrel_p2p_lifecycle}.
-spec set_synced(barrel_p2p_map:name(), Epoch :: pos_integer()) -> ok.
set_synced(Name, Epoch) ->
    true = ets:insert(?MAPS, {{synced, Name}, Epoch}),
    ok.

%% @doc Returns the epoch of a map's latest first sync.
-spec find_synced(barrel_p2p_map:name()) -> {ok, Epoch :: pos_integer()} | error.
find_synced(Name) ->
    lookup({synced, Name}).

%% @doc Stores a fact about a map, until the map is deleted.
-spec set_note(label(), Subject :: atom(), term()) -> ok.
set_note(Name, Subject, Note) ->
    true = ets:insert(?MAPS, {{note, Name, Subject}, Note}),
    ok.

-spec find_note(label(), Subject :: atom()) -> {ok, term()} | error.
find_note(Name, Subject) ->
    lookup({note, Name, Subject}).

delete_notes(Label) ->
    true = ets:match_delete(?MAPS, {{note, Label, '_'}, '_'}),
    ok.

%% @doc Returns the ids of the maps that have been at a limit, and are not open.
-spec unnamed() -> [non_neg_integer()].
unnamed() ->
    Ids = barrel_p2p_ets:select(?MAPS, [{{{note, '$1', limits}, '_'}, [{is_integer, '$1'}], ['$1']}]),
    [Id || Id <- Ids, find_pid(Id) =:= error].

%% @doc Records that the gossip node has restarted, and has lost its replicas.
-spec renew_replicas() -> ok.
renew_replicas() ->
    true = ets:insert(?MAPS, {gossip_node, make_ref()}),
    lists:foreach(fun delete_notes/1, unnamed()).

%% @doc Returns a term that changes when the gossip node restarts.
-spec find_gossip_node() -> {ok, reference()} | error.
find_gossip_node() ->
    lookup(gossip_node).

%% @doc Records that each gossip node is to load all maps of the file.
-spec set_loaded() -> ok.
set_loaded() ->
    true = ets:insert(?MAPS, {loaded, true}),
    ok.

-spec is_loaded() -> boolean().
is_loaded() ->
    lookup(loaded) =:= {ok, true}.

%% @doc Returns a term that changes when the gossip node restarts, or the map is deleted and opened again.
-spec find_replica(barrel_p2p_map:name()) -> {ok, term()} | error.
find_replica(Name) ->
    case find_table(Name) of
        {ok, Table, _} -> {ok, {Table, lookup(gossip_node)}};
        error -> error
    end.

%% @doc Whether a map is open with `persist'.
-spec is_persistent(barrel_p2p_map:name()) -> boolean().
is_persistent(Name) ->
    case find(Name) of
        {ok, #{options := #{persist := true}}} -> true;
        _ -> false
    end.

%% @doc Records the state of the stores' file, and casts `disk_changed' to the listeners.
-spec set_disk(disk()) -> ok.
set_disk(Disk) ->
    true = ets:insert(?MAPS, {disk, Disk}),
    barrel_p2p_listeners:cast(?MODULE, disk_changed).

%% @doc Whether the stores' file is usable.
-spec disk() -> disk().
disk() ->
    case lookup(disk) of
        {ok, Disk} -> Disk;
        error -> ok
    end.

%% @doc Records the table of the hidden entries of a map.
-spec set_hidden(barrel_p2p_map:name(), barrel_p2p_hidden:table()) -> ok.
set_hidden(Name, Table) ->
    true = ets:insert(?MAPS, {{hidden, Name}, Table}),
    ok.

%% @doc Returns for each map how many entries are hidden because they exceed `max_remote_atoms'.
-spec hidden() -> [{barrel_p2p_map:name(), non_neg_integer()}].
hidden() ->
    Tables = barrel_p2p_ets:select(?MAPS, [{{{hidden, '$1'}, '$2'}, [], [{{'$1', '$2'}}]}]),
    lists:sort([{Name, barrel_p2p_hidden:count(Table)} || {Name, Table} <- Tables]).

%% @doc Like {@link hidden/0}, for one map.
-spec count_hidden(barrel_p2p_map:name()) -> non_neg_integer().
count_hidden(Name) ->
    case lookup({hidden, Name}) of
        {ok, Table} -> barrel_p2p_hidden:count(Table);
        error -> 0
    end.

%% @private Creates the index and the tables of the configured maps. The supervisor of the application calls this.
-spec create_tables() -> ok.
create_tables() ->
    ?MAPS = ets:new(?MAPS, [named_table, public, {read_concurrency, true}]),
    _ = [create_table(Name, barrel_p2p_map_settings:with_defaults(Options)) || {Name, Options} <- barrel_p2p_config:get(replicated_maps)],
    ok.

-spec init([]) -> {ok, {supervisor:sup_flags(), [supervisor:child_spec()]}}.
init([]) ->
    Children = [child(Name, Options) || Name <- names(), {ok, #{options := Options}} <- [find(Name)]],
    {ok, {#{strategy => one_for_one, intensity => 20, period => 10}, Children}}.

child(Name, Options) ->
    #{id => Name, start => {?MODULE, start_server, [Name, Options]}}.

%% @private The first start creates the table. A restart reuses it with its contents.
-spec start_server(barrel_p2p_map:name(), barrel_p2p_map:options()) -> {ok, pid()} | {error, term()}.
start_server(Name, Options) ->
    Table =
        case find(Name) of
            {ok, #{table := Known}} -> Known;
            error -> create_table(Name, Options)
        end,
    barrel_p2p_map_server:start_link(#{name => Name, id => id(Name), table => Table, options => Options}).

create_table(Name, Options) ->
    Table = ets:new(barrel_p2p_map, [public, {read_concurrency, true}, {heir, ets:info(?MAPS, owner), Name}]),
    Entry = #{table => Table, options => Options, pid => undefined},
    File =
        case Options of
            #{persist := true} -> reading;
            _ -> read
        end,
    true = ets:insert(?MAPS, [{{map, Name}, Entry}, {{table, Name}, Table, File}]),
    Table.

%% @doc Returns the id of a map. It depends only on the name, so all nodes agree on it.
-spec id(barrel_p2p_map:name()) -> non_neg_integer().
id(Name) ->
    barrel_p2p_nif:map_id(atom_to_binary(Name, utf8)).

lookup(Key) ->
    try
        {ok, ets:lookup_element(?MAPS, Key, 2)}
    catch
        error:badarg -> error
    end.
