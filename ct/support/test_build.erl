%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Builds the Rust artefacts that only tests need: the attacker, `barrel_past', and the library with the feature `faults', which
%%% injects failures or imitates another version (`native/barrel_quic/src/util/faults.rs'). Shipped libraries do not
%%% have that feature.
%%%
%%% One cargo command builds all. Because it includes an example, cargo selects the same dependency features as for
%%% the Rust tests and reuses their build.
-module(test_build).

-include_lib("common_test/include/ct.hrl").

-export([init/1, attacker/1, past/1, env/2, extend_timetrap/0]).

%% @doc For init_per_suite: the library, built unless BARREL_P2P_NIF_FAULTS names one.
-spec init(Config :: list()) -> list() | {skip, string()}.
init(Config) ->
    case add_artefact(library, "BARREL_P2P_NIF_FAULTS", "libbarrel_p2p_nif.so", Config) of
        [{library, File} | _] = Added ->
            %% ERTS loads only a file that ends in .so, which cargo does not write on macOS.
            _ = os:type() =:= {unix, darwin} andalso file:make_symlink(filename:basename(File, ".so") ++ ".dylib", File),
            Added;
        Skip ->
            Skip
    end.

%% @doc Like {@link init/1}, for the attacker and BARREL_P2P_ATTACKER.
-spec attacker(Config :: list()) -> list() | {skip, string()}.
attacker(Config) ->
    add_artefact(attacker, "BARREL_P2P_ATTACKER", "examples/attack", Config).

%% @doc Like {@link init/1}, for the program of {@link map_history} and BARREL_P2P_PAST.
-spec past(Config :: list()) -> list() | {skip, string()}.
past(Config) ->
    add_artefact(past, "BARREL_P2P_PAST", "barrel_past", Config).

%% @doc The environment of a node with this library and these variables.
-spec env([{string(), string()}], Config :: list()) -> [{string(), string()}].
env(Variables, Config) ->
    [{"BARREL_P2P_NIF", ?config(library, Config)} | Variables].

%% @doc Gives the calling case or configuration function the time for a clean build with cargo.
%% `make test' and `make test-slow' build the programs first, but other runners do not.
-spec extend_timetrap() -> ok.
extend_timetrap() ->
    _ = ct:timetrap({minutes, 60}),
    ok.

add_artefact(Key, Variable, File, Config) ->
    case os:getenv(Variable) of
        false ->
            case build() of
                {ok, Dir} -> [{Key, filename:join(Dir, File)} | Config];
                none -> {skip, "needs a Rust toolchain"}
            end;
        Given ->
            [{Key, Given} | Config]
    end.

build() ->
    ok = extend_timetrap(),
    Root = test_os:source_root(),
    case test_os:command(["sh", filename:join([Root, "native", "build.sh"]), "--find-cargo"], []) of
        {0, Found} ->
            Target = os:getenv("CARGO_TARGET_DIR", filename:join(Root, "target")),
            Build = ["build", "--workspace", "--all-features", "--locked", "--quiet", "--lib", "--bins", "--example", "attack"],
            Manifest = ["--manifest-path", filename:join(Root, "Cargo.toml"), "--target-dir", Target],
            Cargo = string:trim(Found),
            Path = filename:dirname(Cargo) ++ ":" ++ os:getenv("PATH", ""),
            {0, _} = test_os:command([Cargo | Build ++ Manifest], [{"PATH", Path}]),
            {ok, filename:join(Target, "debug")};
        {_, _} ->
            none
    end.
