%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Resolves configured and default directories to absolute paths.
%%%
%%% Relative paths are relative to the release root, if there is one, else to the working directory at boot. `R' is the
%%% release root if this application is in `R/lib/' and the `-boot' file is under `R/releases/'. Every release script
%%% passes such a flag, and a checkout or a system-wide Erlang does not. Environment variables are not used for this,
%%% because a shell started inside a release passes them on to unrelated nodes.
%%%
%%% The functions work in early boot, before the file server runs, because they use only `prim_file'.
-module(barrel_p2p_config_dirs).

%% API
-export([absolute/1, named_dir/3, release_root/0, is_inside/2, user_dirs/0, socket_dirs/0, uid/0]).
%% Internal, exported for tests
-export([base_dir/2, discovery_dir/3, user_dirs/4, uid/1]).

-include_lib("kernel/include/file.hrl").

-define(APP, barrel_p2p).
%% The bytes that the file of a socket adds to the name of its directory.
-define(SOCKET_FILE, 23).
-define(BASE_DIR, {?MODULE, base_dir}).
-define(UID, {?MODULE, uid}).

%% @doc Returns this user's default discovery directories, ignoring `discovery_dir'. The first is the one that this VM's
%% environment selects. A second one is where the user's other nodes may publish: a service has no `XDG_RUNTIME_DIR',
%% and a login session has one. Creates nothing.
-spec user_dirs() -> [binary(), ...].
user_dirs() ->
    Uid = uid(),
    user_dirs(os:getenv("XDG_RUNTIME_DIR"), "/run/user/" ++ integer_to_list(Uid), temporary_dir(os:getenv("TMPDIR")), Uid).

%% A container with a read-only root usually has a writable /dev/shm.
temporary_dir(false) ->
    case not is_writable("/tmp") andalso is_writable("/dev/shm") of
        true -> "/dev/shm";
        false -> false
    end;
temporary_dir(Dir) ->
    Dir.

is_writable(Dir) ->
    case prim_file:read_file_info(Dir) of
        {ok, #file_info{access = Access}} -> Access =:= read_write;
        {error, _} -> false
    end.

%% @doc Like {@link user_dirs/0}, for Unix domain sockets: the directory in `/tmp' replaces one whose name is too long.
-spec socket_dirs() -> [binary(), ...].
socket_dirs() ->
    MaxPath =
        case os:type() of
            {unix, linux} -> 107;
            _ -> 103
        end,
    Fit = fun
        (Dir) when byte_size(Dir) + ?SOCKET_FILE =< MaxPath -> Dir;
        (_) -> discovery_dir(false, temporary_dir(false), uid())
    end,
    lists:uniq(lists:map(Fit, user_dirs())).

%% @private `Login' is the value of `XDG_RUNTIME_DIR' in a login session.
-spec user_dirs(string() | false, Login :: string(), string() | false, non_neg_integer()) -> [binary(), ...].
user_dirs(Runtime, Login, Tmp, Uid) ->
    Service = discovery_dir(false, Tmp, Uid),
    case discovery_dir(Runtime, Tmp, Uid) of
        Service -> lists:uniq([Service, discovery_dir(Login, Tmp, Uid)]);
        Own -> [Own, Service]
    end.

%% @doc Returns the absolute name of one of a node's directories below `DataDir'.
-spec named_dir(DataDir :: binary(), node() | binary(), Leaf :: string()) -> binary().
named_dir(DataDir, Node, Leaf) ->
    absolute(filename:join([DataDir, node_binary(Node), list_to_binary(Leaf)])).

node_binary(Node) when is_atom(Node) -> atom_to_binary(Node, utf8);
node_binary(Node) when is_binary(Node) -> Node.

%% @doc Returns the absolute name of a configured path, or of the default discovery directory.
-spec absolute(file:name_all() | user_dir) -> binary().
absolute(user_dir) ->
    hd(user_dirs());
absolute(Dir) ->
    %% `filename:absname/1' would call the file server, which does not run in early boot.
    filename:absname(Dir, base_dir()).

%% @doc Returns the directory of the release from which this VM has booted, in any mode of code loading.
-spec release_root() -> file:filename() | none.
release_root() ->
    case release_of(barrel_p2p_flags:last(boot)) of
        {_Library, Root} -> Root;
        none -> none
    end.

%% @doc Whether an absolute path leads into `Root', also through links. The path need not exist. A root
%% that is the whole file system does not count.
-spec is_inside(Path :: file:name_all(), Root :: file:name_all() | none) -> boolean().
is_inside(_Path, none) ->
    false;
is_inside(Path, Root) ->
    case identity(filename:join(Path, "..")) of
        {ok, _} -> has_ancestor(Path, Root);
        error -> is_inside(filename:dirname(Path), Root)
    end.

has_ancestor(Dir, Root) ->
    Parent = filename:join(Dir, ".."),
    IsTop = identity(Parent) =:= identity(Dir),
    not IsTop andalso (same_directory(Dir, Root) orelse has_ancestor(Parent, Root)).

%% Cached at first use, so that directories do not move when the working directory changes.
base_dir() ->
    case persistent_term:get(?BASE_DIR, undefined) of
        undefined ->
            {ok, Cwd} = prim_file:get_cwd(),
            Boot = barrel_p2p_flags:last(boot),
            %% The raw bytes of the path, in any locale.
            Dir = unicode:characters_to_binary(base_dir(release_of(Boot), Cwd), unicode, file:native_name_encoding()),
            persistent_term:put(?BASE_DIR, Dir),
            Dir;
        Dir ->
            Dir
    end.

%% @private The release root when the library lies in its `lib', else the current directory.
-spec base_dir({Library :: string(), BootRoot :: string()} | none, file:filename()) -> file:filename().
base_dir({Library, BootRoot}, Cwd) ->
    Root = filename:dirname(filename:dirname(Library)),
    case filename:basename(filename:dirname(Library)) of
        "lib" ->
            case same_directory(Root, BootRoot) of
                true -> BootRoot;
                false -> Cwd
            end;
        _ ->
            Cwd
    end;
base_dir(none, Cwd) ->
    Cwd.

release_of({ok, Boot}) ->
    case {code:lib_dir(?APP), boot_root(filename:split(Boot), [])} of
        {Library, {ok, Root}} when is_list(Library) -> {Library, Root};
        _ -> none
    end;
release_of(undefined) ->
    none.

%% Returns the part of the boot file's path before its last "releases".
boot_root(Parts, []) ->
    case lists:splitwith(fun(P) -> P =/= "releases" end, lists:reverse(Parts)) of
        {[_ | _], ["releases", Top | Above]} ->
            {ok, filename:join(lists:reverse([Top | Above]))};
        _ ->
            none
    end.

%% Compares inodes, because symbolic links give one directory several names.
same_directory(A, B) ->
    case {identity(A), identity(B)} of
        {{ok, Same}, {ok, Same}} -> true;
        _ -> false
    end.

identity(Dir) ->
    case prim_file:read_file_info(Dir) of
        {ok, #file_info{type = Type, major_device = Device, inode = Inode}} ->
            {ok, {Type, Device, Inode}};
        {error, _} ->
            error
    end.

%% @private Returns the user's discovery directory. The runtime directory is used only if the user owns it and no other
%% user has access, as the XDG specification requires.
-spec discovery_dir(string() | false, string() | false, non_neg_integer()) -> binary().
discovery_dir([$/ | _] = Runtime, Tmp, Uid) ->
    case prim_file:read_file_info(Runtime) of
        {ok, #file_info{type = directory, uid = Uid, mode = Mode}} when Mode band 8#077 =:= 0 ->
            unicode:characters_to_binary(filename:join(Runtime, "barrel_p2p"));
        _ ->
            discovery_dir(false, Tmp, Uid)
    end;
discovery_dir(_, [$/ | _] = Tmp, Uid) ->
    unicode:characters_to_binary(filename:join(Tmp, "barrel_p2p-" ++ integer_to_list(Uid)));
discovery_dir(_, _, Uid) ->
    discovery_dir(false, "/tmp", Uid).

%% @doc Returns the user id of this VM: the owner of `/proc/self', or without that directory the output of `id -u'.
-spec uid() -> non_neg_integer().
uid() ->
    uid("/proc/self").

%% @private
-spec uid(Self :: file:filename()) -> non_neg_integer().
uid(Self) ->
    case prim_file:read_file_info(Self) of
        {ok, #file_info{uid = Uid}} -> Uid;
        {error, _} -> uid_from_id()
    end.

%% `os:cmd/1' does not work in early boot. A process of its own keeps the port's messages from the caller.
uid_from_id() ->
    case persistent_term:get(?UID, undefined) of
        undefined ->
            {_, Monitor} = spawn_monitor(fun exit_with_id/0),
            receive
                {'DOWN', Monitor, process, _, {uid, Uid}} ->
                    persistent_term:put(?UID, Uid),
                    Uid;
                %% The directories of user 0 are then refused to any other user, with an error that names them.
                {'DOWN', Monitor, process, _, _} ->
                    0
            end;
        Uid ->
            Uid
    end.

-spec exit_with_id() -> no_return().
exit_with_id() ->
    try
        Port = open_port({spawn_executable, "/usr/bin/id"}, [{args, ["-u"]}, {line, 32}, exit_status, in]),
        receive
            {Port, {data, {eol, Digits}}} -> exit({uid, list_to_integer(Digits)});
            {Port, _} -> exit(failed)
        end
    catch
        error:_ -> exit(failed)
    end.
