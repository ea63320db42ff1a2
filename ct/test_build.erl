%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% What only tests need of Rust: the library with the feature `faults', which fails on purpose
%%% or speaks as another version would (`native/barrel_quic/src/util/faults.rs'), and the attacker. No
%%% shipped library has that feature. Both are built by one command, as the Rust tests are,
%%% which have built most of it already: with an example among what is built, cargo chooses
%%% the features of all dependencies as for tests.
-module(test_build).

-include_lib("common_test/include/ct.hrl").

-export([init/1, attacker/1, env/2]).

%% @doc For init_per_suite: the library, built unless BARREL_P2P_NIF_FAULTS names one.
-spec init(Config :: list()) -> list() | {skip, string()}.
init(Config) ->
    part(library, "BARREL_P2P_NIF_FAULTS", "libbarrel_p2p_nif.so", Config).

%% @doc The same for the attacker, and BARREL_P2P_ATTACKER.
-spec attacker(Config :: list()) -> list() | {skip, string()}.
attacker(Config) ->
    part(attacker, "BARREL_P2P_ATTACKER", "examples/attack", Config).

%% @doc The environment of a node with this library and these variables.
-spec env([{string(), string()}], Config :: list()) -> [{string(), string()}].
env(Variables, Config) ->
    [{"BARREL_P2P_NIF", ?config(library, Config)} | Variables].

part(Key, Variable, File, Config) ->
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
    Root = elsewhere:source_root(),
    case elsewhere:command(["sh", filename:join([Root, "native", "build.sh"]), "--find-cargo"], []) of
        {0, Found} ->
            Target = os:getenv("CARGO_TARGET_DIR", filename:join(Root, "target")),
            Build = ["build", "--workspace", "--all-features", "--locked", "--quiet", "--lib", "--example", "attack"],
            Manifest = ["--manifest-path", filename:join(Root, "Cargo.toml"), "--target-dir", Target],
            Cargo = string:trim(Found),
            Path = filename:dirname(Cargo) ++ ":" ++ os:getenv("PATH", ""),
            {0, _} = elsewhere:command([Cargo | Build ++ Manifest], [{"PATH", Path}]),
            {ok, filename:join(Target, "debug")};
        {_, _} ->
            none
    end.
