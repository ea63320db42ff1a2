%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reads the Rust sources for what would not compile outside Linux. `make ports' compiles them, but takes long.
%%% The rules rely on the layout of rustfmt.
-module(barrel_p2p_platforms_tests).

-include_lib("eunit/include/eunit.hrl").

-define(LINUX, "cfg(target_os = \"linux\")").
%% Code for macOS, whose tests also run on Linux.
-define(MACOS, "cfg(any(target_os = \"macos\", all(test, target_os = \"linux\")))").

%% The names in paths of the crate nix that every platform has. Run `make ports' before you add one.
-define(PORTABLE,
    "errno Errno ENOBUFS ENOLCK poll PollFd PollFlags PollTimeout time ClockId libc close dup2 atexit "
    "Dl_info dladdr dlopen dlsym RTLD_DEFAULT RTLD_LAZY RTLD_NODELETE RTLD_NOLOAD "
    "EMFILE sys resource Resource getrlimit rlim_t"
).

only_code_for_linux_uses_what_only_linux_has_test_() ->
    Manifests = filelib:wildcard(filename:join(test_os:source_root(), "native/*/Cargo.toml")),
    Check = fun(Manifest) ->
        Files = filelib:wildcard(filename:join(filename:dirname(Manifest), "src/**/*.rs")),
        ?assertEqual([], faults(read(Manifest), [{File, read(File)} || File <- Files]))
    end,
    [?_assertNotEqual([], Manifests) | [{Manifest, {timeout, 60, ?_test(Check(Manifest))}} || Manifest <- Manifests]].

the_check_finds_each_fault_and_follows_guards_test() ->
    Manifest = <<"[dependencies]\nbytes.workspace = true\n\n[target.'" ?LINUX "'.dependencies]\ntun-rs = \"2\"\n\n[features]\nstd = []\n">>,
    Faults = fun(Lines) ->
        Sources = [{"src/lib.rs", lists:join("\n", Lines)}, {"src/tun/open.rs", "use tun_rs::Device;"}],
        faults(Manifest, [{File, iolist_to_binary(Text)} || {File, Text} <- Sources])
    end,
    Guard = "#[" ?LINUX "]",
    Tun = [Guard, "pub mod tun;"],
    ?assertEqual([], Faults(Tun ++ ["use bytes::Bytes;", "use nix::errno::Errno;", "use std::io;"])),
    ?assertEqual([], Faults(Tun ++ [Guard, "fn f(", "    a: u8,", ") {", "    tun_rs::f();", "}"])),
    ?assertEqual([{"src/tun/open.rs", <<"tun_rs">>}], Faults(["pub mod tun;"])),
    ?assertEqual([{"src/lib.rs", <<"tun_rs">>}], Faults(Tun ++ [Guard, "fn f() {", "}", "use tun_rs::Device;"])),
    ?assertEqual([{"src/lib.rs", <<"IP_RECVERR">>}], Faults(Tun ++ ["use nix::libc::{", "    IP_RECVERR, close,", "};"])),
    ?assertEqual([{"src/lib.rs", <<"os::linux">>}], Faults(Tun ++ ["use std::os::linux::fs::MetadataExt;"])).

%% Returns each name of Linux that a crate uses without a guard.
faults(Manifest, Sources) ->
    Crates = [binary:replace(Crate, <<"-">>, <<"_">>, [global]) || Crate <- linux_dependencies(Manifest)],
    Pattern = ["\\b(", lists:join("|", ["os::linux" | Crates]), ")::"],
    Parts = [{File, split_guarded(binary:split(Text, <<"\n">>, [global]), [], [])} || {File, Text} <- Sources],
    Modules = [
        filename:join(Dir, binary_to_list(Name))
     || {File, {_, Guarded}} <- Parts,
        Name <- matches(Guarded, "\\bmod (\\w+);"),
        Dir <- [filename:dirname(File), filename:rootname(File)]
    ],
    Portable = string:lexemes(<<?PORTABLE>>, " "),
    [
        {File, Name}
     || {File, {Common, _}} <- Parts,
        not lists:any(fun(Module) -> File =:= Module ++ ".rs" orelse lists:prefix(Module ++ "/", File) end, Modules),
        Name <- matches(Common, Pattern) ++ [Name || Name <- names_of_nix(Common), not lists:member(Name, Portable)]
    ].

linux_dependencies(Manifest) ->
    Sections = matches(Manifest, "(?ms)^\\[target\\.[^\\n]*dependencies\\]$(.*?)(?=^\\[|\\z)"),
    matches(Sections, "(?m)^([\\w-]+)").

names_of_nix(Code) ->
    [Name || Path <- matches(Code, "\\bnix::([\\w:]*(?:\\{[^}]*\\})?)"), Name <- matches(Path, "(\\w+)")].

%% Separates the code for all systems from the items for named systems.
split_guarded([], Common, Guarded) ->
    {lists:join("\n", lists:reverse(Common)), Guarded};
split_guarded([Line | Lines], Common, Guarded) ->
    case binary:split(Line, [<<"#[" ?LINUX "]">>, <<"#[" ?MACOS "]">>]) of
        [Indent, <<>>] ->
            Last = ["^", Indent, "(?![ /])(?:.*[;}]|[})],)$"],
            {Item, [End | Rest]} = lists:splitwith(fun(Next) -> re:run(Next, Last) =:= nomatch end, Lines),
            split_guarded(Rest, Common, [Guarded, Item, End]);
        _ ->
            split_guarded(Lines, [Line | Common], Guarded)
    end.

matches(Text, Pattern) ->
    case re:run(Text, Pattern, [global, {capture, all_but_first, binary}]) of
        {match, Found} -> lists:append(Found);
        nomatch -> []
    end.

read(File) ->
    {ok, Text} = file:read_file(File),
    Text.
