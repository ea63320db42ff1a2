%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Loads the native library and explains failures to load it.
%%%
%%% The module keeps no state. It uses neither the file server nor any application, because it runs while the node
%%% boots. It never falls back to the C stub, and finding the stub is an error. Code that uses `barrel_p2p_nif' while the
%%% application may not be running must call {@link ensure_loaded/0} first.
-module(barrel_p2p_native).

-include_lib("kernel/include/file.hrl").

%% API
-export([ensure_loaded/0, ensure_loaded/1, file/0, priv_dir/0, version/0, has_other_sources/0, open_driver/1, format_error/1]).
-export([rebuild_remedy/0, has_driver/0]).

-export_type([options/0, reason/0]).

-type options() :: #{
    %% Load this file instead of file/0.
    file => file:filename(),
    %% Accept the C stub. For tests.
    stub => boolean()
}.
-type reason() ::
    {not_found, File :: string()}
    %% The error of erlang:load_nif/2.
    | {Kind :: atom(), File :: string(), Text :: string()}
    %% Functions are missing, so the library belongs to another version.
    | {incomplete, File :: string(), [{atom(), arity()}]}
    %% The library is the C stub.
    | {stub, File :: string()}.

-define(ENVIRONMENT, "BARREL_P2P_NIF").

%% rebar3 does not compile a dependency again unless it was cleaned.
-define(REBUILD,
    "run `rebar3 compile', or for a dependency `rebar3 do clean --apps barrel_p2p, compile' "
    "or `mix deps.compile barrel_p2p'"
).

%% The modules that cannot be reloaded once the library is loaded. A reload of the first would unload its NIFs, and
%% rustler cannot load a library twice. The processes of a channel and of the endpoint wait in the others, and a purge
%% would kill them.
-define(STICKY, [
    barrel_p2p_nif,
    barrel_p2p_dial,
    barrel_p2p_discovery,
    barrel_p2p_dist,
    barrel_p2p_dist_closer,
    barrel_p2p_dist_closer_machine,
    barrel_p2p_dist_ctrl,
    barrel_p2p_dist_dial,
    barrel_p2p_dist_global,
    barrel_p2p_dist_idle,
    barrel_p2p_dist_output,
    barrel_p2p_dist_port,
    barrel_p2p_dist_proc,
    barrel_p2p_dist_sleep,
    barrel_p2p_dist_sup,
    barrel_p2p_dist_wake,
    barrel_p2p_dist_word,
    barrel_p2p_endpoint,
    barrel_p2p_endpoint_open,
    barrel_p2p_endpoint_reconfigure,
    barrel_p2p_secret
]).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Loads the library unless it is loaded.
-spec ensure_loaded() -> ok | {error, reason()}.
ensure_loaded() ->
    ensure_loaded(#{}).

%% @doc Returns whether the loaded library has added its driver. It does so only if it finds the driver interface in the VM.
-spec has_driver() -> boolean().
has_driver() ->
    {ok, Drivers} = erl_ddll:loaded_drivers(),
    lists:member("barrel_p2p", Drivers).

%% @doc Opens a port of the library's driver. Raises like `open_port/2'.
-spec open_driver([binary]) -> port().
open_driver(Options) ->
    open_port({spawn_driver, "barrel_p2p"}, Options).

-spec ensure_loaded(options()) -> ok | {error, reason()}.
ensure_loaded(Options) ->
    File =
        case Options of
            #{file := Given} -> Given;
            _ -> file()
        end,
    case missing_nifs() of
        [] ->
            check_kind(File, Options);
        _ ->
            case load(File) of
                ok -> check_functions(File, Options);
                {error, _} = Error -> Error
            end
    end.

%% @doc The library that {@link ensure_loaded/0} loads: the environment variable
%% `BARREL_P2P_NIF' when it is set, else `barrel_p2p_nif.so' in the priv directory.
-spec file() -> file:filename().
file() ->
    case os:getenv(?ENVIRONMENT) of
        Unset when Unset =:= false; Unset =:= "" ->
            filename:join(priv_dir(), "barrel_p2p_nif.so");
        File ->
            File
    end.

%% @doc Returns the priv directory of this application. Falls back to the location of the beam file if `-pa' names an
%% ebin directory whose parent is not called barrel_p2p.
-spec priv_dir() -> file:filename().
priv_dir() ->
    case code:priv_dir(barrel_p2p) of
        {error, bad_name} -> priv_beside(code:which(barrel_p2p_nif));
        Dir -> Dir
    end.

%% @doc The version of the library that is loaded.
-spec version() -> string().
version() ->
    ok = ensure_loaded(),
    #{version := Version} = barrel_p2p_nif:build_info(),
    binary_to_list(Version).

%% @doc Tells whether the loaded library was built from other Rust sources than those of this installation. Returns
%% `false' if the checksum of either is unknown, as that of a library from a direct call of cargo is.
-spec has_other_sources() -> boolean().
has_other_sources() ->
    ok = ensure_loaded(),
    File = filename:join(priv_dir(), "barrel_p2p_nif.sources"),
    case {barrel_p2p_nif:build_info(), barrel_p2p_file:read_start(File, 64)} of
        {#{sources := <<Loaded:64/binary>>}, <<Installed:64/binary>>} -> Loaded =/= Installed;
        _ -> false
    end.

%% @doc Returns the commands that install the library again, as a part of a sentence.
-spec rebuild_remedy() -> string().
rebuild_remedy() ->
    ?REBUILD.

%% @doc Formats an error with the file, the VM, the cause and the remedy.
-spec format_error(reason()) -> iolist().
format_error({not_found, File} = Reason) ->
    message(File, "there is no such file", remedy(Reason));
format_error({incomplete, File, Missing}) ->
    Names = lists:join(", ", [io_lib:format("~s/~b", [F, A]) || {F, A} <- Missing]),
    message(File, ["it lacks ", Names], remedy(rebuild));
format_error({stub, File}) ->
    message(File, "it is the C stub, which does nothing", remedy(rebuild));
format_error({load_failed, File, Text} = Reason) ->
    message(File, [describe_header(barrel_p2p_file:read_start(File, 64)), Text], remedy(Reason));
format_error({_Kind, File, Text} = Reason) ->
    message(File, Text, remedy(Reason)).

%%%===================================================================
%%% Internal
%%%===================================================================

priv_beside(Beam) when is_list(Beam) ->
    filename:join(filename:dirname(filename:dirname(Beam)), "priv");
priv_beside(_NoFile) ->
    %% A preloaded or cover-compiled module has no path.
    "priv".

load(File) ->
    Base = filename:rootname(File, ".so"),
    case or_other_platform(Base, barrel_p2p_nif:load(Base)) of
        ok ->
            make_sticky();
        already_loaded ->
            ok;
        {error, {Kind, Text}} ->
            case erl_prim_loader:read_file_info(Base ++ ".so") of
                error -> {error, {not_found, Base ++ ".so"}};
                {ok, _} -> {error, {Kind, Base ++ ".so", Text}}
            end
    end.

%% Where several platforms share a directory, native/build.sh keeps the libraries of earlier builds as BASE-PLATFORM.so.
or_other_platform(Base, {error, {load_failed, _}} = Error) ->
    Loads = fun(Other) ->
        case barrel_p2p_nif:load(Other) of
            {error, _} -> false;
            _ -> true
        end
    end,
    case lists:any(Loads, other_platforms(Base)) of
        true -> ok;
        false -> Error
    end;
or_other_platform(_Base, Result) ->
    Result.

other_platforms(Base) ->
    Dir = filename:dirname(Base),
    Prefix = filename:basename(Base) ++ "-",
    case erl_prim_loader:list_dir(Dir) of
        {ok, Names} ->
            [
                filename:join(Dir, filename:rootname(Name))
             || Name <- lists:sort(Names), lists:prefix(Prefix, Name), filename:extension(Name) =:= ".so"
            ];
        error ->
            []
    end.

%% For a library of another processor, the loader of glibc reports that there is no such file.
describe_header(<<16#7f, "ELF", _:14/binary, Machine:16/little, _/binary>>) ->
    Processors = #{3 => "i686", 40 => "32-bit ARM", 62 => "x86_64", 183 => "aarch64", 243 => "RISC-V"},
    ["it is built for Linux or BSD on ", maps:get(Machine, Processors, "an unknown processor"), ": "];
describe_header(<<16#feedfacf:32/little, Processor:32/little, _/binary>>) ->
    ["it is built for macOS on ", maps:get(Processor, #{16#1000007 => "x86_64", 16#100000c => "aarch64"}, "an unknown processor"), ": "];
describe_header(_) ->
    "".

make_sticky() ->
    lists:foreach(fun code:stick_mod/1, ?STICKY).

check_functions(File, Options) ->
    case missing_nifs() of
        [] -> check_kind(File, Options);
        Missing -> {error, {incomplete, File, Missing}}
    end.

check_kind(File, Options) ->
    case {barrel_p2p_nif:build_info(), Options} of
        {#{kind := stub}, #{stub := true}} -> ok;
        {#{kind := stub}, _} -> {error, {stub, File}};
        {#{kind := native}, _} -> ok
    end.

missing_nifs() ->
    Exports = barrel_p2p_nif:module_info(exports) -- [{load, 1}, {module_info, 0}, {module_info, 1}],
    lists:sort(Exports) -- barrel_p2p_nif:module_info(nifs).

message(File, Problem, Remedy) ->
    io_lib:format(
        "barrel_p2p cannot use its native library ~ts~n"
        "  problem: ~ts~n"
        "  this VM: OTP ~s, NIF version ~s, ~s~n"
        "  remedy:  ~ts~n",
        [
            File,
            Problem,
            erlang:system_info(otp_release),
            erlang:system_info(nif_version),
            erlang:system_info(system_architecture),
            Remedy
        ]
    ).

remedy({not_found, File}) ->
    case inside_archive(File) of
        true ->
            "an archive or escript cannot hold a library: unpack barrel_p2p, "
            "or name the file in the environment variable " ?ENVIRONMENT;
        false ->
            remedy(rebuild)
    end;
remedy(rebuild) ->
    ?REBUILD "; " ?ENVIRONMENT " in the environment names another file";
remedy({load_failed, _File, _Text}) ->
    "it must be whole, and built for this operating system and processor: on this machine or one like it, " ?REBUILD;
remedy({bad_lib, _File, _Text}) ->
    "it was built for another version of barrel_p2p or for a newer NIF version than this VM's: " ?REBUILD;
remedy({upgrade, _File, _Text}) ->
    "the module was reloaded and lost its library, which cannot be loaded twice: restart the node";
remedy(_Other) ->
    "restart the node; if it stays, " ?REBUILD.

inside_archive(File) ->
    lists:any(
        fun(Part) -> lists:member(filename:extension(Part), [".ez", ".escript"]) end,
        filename:split(filename:dirname(File))
    ) orelse has_file_ancestor(filename:dirname(File)).

%% Detects an escript without extension: an ancestor of the path is a regular file.
has_file_ancestor(Path) ->
    case {filename:dirname(Path), erl_prim_loader:read_file_info(Path)} of
        {Path, _} -> false;
        {_, {ok, #file_info{type = Type}}} -> Type =:= regular;
        {Parent, error} -> has_file_ancestor(Parent)
    end.
