%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reads the Rust sources for what would not compile on macOS or FreeBSD. The names that these
%%% systems have come from the sources of the crates nix and libc.
%%%
%%% The rules rely on the layout of rustfmt, and accept a name that occurs anywhere in the code for a
%%% system. `make ports' is exact, but takes long.
-module(barrel_p2p_platforms_tests).

-include_lib("eunit/include/eunit.hrl").

-define(LINUX, "cfg(target_os = \"linux\")").
%% Matches a condition that names a system, also by an alias of nix.
-define(ANY_SYSTEM, "target_os|linux|bsd|apple|solarish").

%% A checkout with a prebuilt library may lack the sources of the two crates.
portability_test_() ->
    case {find_crate("nix"), find_crate("libc")} of
        {[Nix | _], [Libc | _]} ->
            [tests_for(System, Nix, Libc) || System <- [macos, freebsd]];
        _ ->
            ?debugMsg("portability is not checked, because nix or libc is missing: run cargo fetch"),
            []
    end.

tests_for(System, Nix, Libc) ->
    Setup = fun() -> read_names(System, Nix, Libc) end,
    Tests = fun(Names) ->
        [
            {timeout, 120, ?_test(each_crate_uses_only_what_the_system_has(System, Names))},
            {timeout, 120, ?_test(the_check_finds_each_fault_and_follows_guards(System, Names))}
        ]
    end,
    {atom_to_list(System), {setup, Setup, Tests}}.

each_crate_uses_only_what_the_system_has(System, Names) ->
    [_ | _] = Manifests = read_files(test_os:source_root(), "native/*/Cargo.toml"),
    Check = fun({File, Manifest}) ->
        Sources = read_files(filename:dirname(File), "src/**/*.rs"),
        find_faults(System, Names, Manifest, Sources)
    end,
    ?assertEqual([], lists:flatmap(Check, Manifests)).

the_check_finds_each_fault_and_follows_guards(System, Names) ->
    Manifest = <<
        "[dependencies]\nbytes.workspace = true\n\n"
        "[target.'" ?LINUX "'.dependencies]\ntun-rs = \"2\"\n\n"
        "[features]\nstd = []\n"
    >>,
    Guard = "#[" ?LINUX "]",
    Faults = fun(Lines) ->
        Lib = iolist_to_binary(lists:join("\n", [Guard, "pub mod tun;" | Lines])),
        Sources = [{"src/lib.rs", Lib}, {"src/tun/open.rs", <<"use tun_rs::Device;">>}],
        [Name || {_File, Name} <- find_faults(System, Names, Manifest, Sources)]
    end,
    ?assertEqual([], Faults(["use bytes::Bytes;", "use nix::errno::Errno as Code;", "use std::io;"])),
    ?assertEqual([], Faults(["use nix::libc::{SIGTERM, getpid};", "use nix::sys::socket::recvmsg;"])),
    ?assertEqual([], Faults([Guard, "fn f(", "    a: u8,", ") {", "    tun_rs::f();", "}"])),
    ?assertEqual([], Faults(["#[cfg(all(", "    test,", "    target_os = \"linux\"", "))]", "use tun_rs::A;"])),
    ?assertEqual([<<"tun_rs">>], Faults(["pub mod tun;"])),
    ?assertEqual([<<"tun_rs">>], Faults([Guard, "fn f() {", "}", "use tun_rs::Device;"])),
    ?assertEqual([<<"tun_rs">>], Faults(["#[cfg(not(target_os = \"linux\"))]", "use tun_rs::Device;"])),
    ?assertEqual([<<"IP_RECVERR">>], Faults(["use nix::libc::{", "    IP_RECVERR, close,", "};"])),
    ?assertEqual([<<"prctl">>, <<"set_dumpable">>], Faults(["use nix::sys::prctl::set_dumpable;"])),
    ?assertEqual([<<"Ipv4RecvErr">>], Faults(["use nix::sys::socket::sockopt::Ipv4RecvErr;"])),
    ?assertEqual([<<"NetlinkAddr">>], Faults(["use nix::sys::socket::NetlinkAddr;"])),
    ?assertEqual([<<"EKEYEXPIRED">>], Faults(["use nix::errno::Errno::EKEYEXPIRED;"])),
    ?assertEqual([<<"os::linux">>], Faults(["use std::os::linux::fs::MetadataExt;"])).

%%%===================================================================
%%% The names that a crate uses
%%%===================================================================

%% Returns each name that the system lacks, and that a crate uses in its code for that system.
find_faults(System, Names, Manifest, Sources) ->
    OfLinux = ["\\b(", lists:join("|", ["os::linux" | linux_dependencies(Manifest)]), ")::"],
    IsMissing = fun(Name) -> not sets:is_element(Name, Names) end,
    [
        {File, Name}
     || {File, Code} <- select_code(System, Sources),
        Name <- matches(Code, OfLinux) ++ lists:filter(IsMissing, names_of_nix(Code))
    ].

linux_dependencies(Manifest) ->
    Sections = matches(Manifest, "(?ms)^\\[target\\.[^\\n]*dependencies\\]$(.*?)(?=^\\[|\\z)"),
    [binary:replace(Crate, <<"-">>, <<"_">>, [global]) || Crate <- matches(Sections, "(?m)^([\\w-]+)")].

names_of_nix(Code) ->
    Paths = matches(Code, "\\bnix::([\\w:]*(?:\\{[^}]*\\})?)"),
    [Name || Path <- Paths, Name <- matches(Path, "(\\w+)(?: as \\w+)?")].

%%%===================================================================
%%% The names that a system has
%%%===================================================================

%% Returns the directories into which cargo has unpacked the newest locked version.
find_crate(Name) ->
    [{_, Lock}] = read_files(test_os:source_root(), "Cargo.lock"),
    Versions = matches(Lock, ["name = \"", Name, "\"\nversion = \"(.+)\""]),
    Crate = Name ++ "-" ++ binary_to_list(lists:last(Versions)),
    Home = os:getenv("CARGO_HOME", filename:join(os:getenv("HOME", "/"), ".cargo")),
    [filename:join(Home, Dir) || Dir <- filelib:wildcard("registry/src/*/" ++ Crate, Home)].

read_names(System, Nix, Libc) ->
    Common = [
        "src/primitives.rs",
        "src/unix/mod.rs",
        "src/unix/bsd/mod.rs",
        "src/new/common/bsd.rs",
        "src/new/common/posix/*.rs"
    ],
    OfLibc = [Source || Pattern <- Common ++ libc_files(System), Source <- read_files(Libc, Pattern)],
    Sources = select_code(System, read_files(Nix, "src/**/*.rs") ++ OfLibc),
    Names = [Name || {_File, Code} <- Sources, Name <- matches(Code, "(\\w+)")],
    sets:from_list(Names, [{version, 2}]).

libc_files(macos) -> ["src/**/apple/**/*.rs"];
libc_files(freebsd) -> ["src/**/freebsd/**/*.rs", "src/**/freebsdlike/mod.rs", "src/**/freebsd_like.rs"].

%%%===================================================================
%%% The code for a system
%%%===================================================================

%% Removes the comments, and the items and modules of other systems.
select_code(System, Sources) ->
    Selected = [{File, remove_items(System, Text)} || {File, Text} <- Sources],
    Foreign = lists:usort(list_modules(Sources)) -- list_modules(Selected),
    [{File, Code} || {File, Code} <- Selected, not is_in_modules(File, Foreign)].

%% Returns the paths that the declared modules can have, without an extension.
list_modules(Sources) ->
    [
        filename:join(Dir, binary_to_list(Name))
     || {File, Code} <- Sources,
        Name <- matches(Code, "\\bmod (\\w+);"),
        Dir <- [filename:dirname(File), filename:rootname(File)]
    ].

is_in_modules(File, Modules) ->
    lists:any(fun(Module) -> File =:= Module ++ ".rs" orelse lists:prefix(Module ++ "/", File) end, Modules).

remove_items(System, Text) ->
    Code = re:replace(Text, "(?m)(^| +)//.*", "", [global, {return, binary}]),
    %% an attribute counts as one line, also if it is wrapped
    Lines = matches(Code, "(?m)^( *#\\[cfg\\([^]]*\\]$|.+)"),
    lists:join("\n", select_lines(System, Lines)).

select_lines(_System, []) ->
    [];
select_lines(System, [Line | Lines]) ->
    case binary:split(Line, <<"#[cfg(">>) of
        [Indent, Condition] ->
            case is_match(Indent, "^ *$") andalso excludes(Condition, System) of
                true -> select_lines(System, drop_item(Indent, Lines));
                false -> select_lines(System, Lines)
            end;
        [_] ->
            [Line | select_lines(System, Lines)]
    end.

%% Whether a condition asks for other systems only. Its negated parts are ignored.
excludes(Condition, System) ->
    Positive = re:replace(Condition, "not(\\((?:[^()]|(?1))*\\))", "", [global]),
    is_match(Positive, ?ANY_SYSTEM) andalso not is_match(Positive, system_pattern(System)).

system_pattern(macos) -> "macos|apple_targets|\\bbsd\\b";
system_pattern(freebsd) -> "freebsd|\\bbsd".

%% An item ends at the indentation of its attribute, or with the block around it.
drop_item(_Indent, []) ->
    [];
drop_item(Indent, [Line | Lines]) ->
    case {is_match(Line, ["^", Indent]), is_match(Line, ["^", Indent, "(?! ).*[;,}]$"])} of
        {false, _} -> [Line | Lines];
        {true, true} -> Lines;
        {true, false} -> drop_item(Indent, Lines)
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

is_match(Text, Pattern) ->
    re:run(Text, Pattern, [{capture, none}]) =:= match.

matches(Text, Pattern) ->
    case re:run(Text, Pattern, [global, {capture, all_but_first, binary}]) of
        {match, Found} -> lists:append(Found);
        nomatch -> []
    end.

read_files(Dir, Pattern) ->
    [read_file(filename:join(Dir, Name)) || Name <- filelib:wildcard(Pattern, Dir)].

read_file(File) ->
    {ok, Text} = file:read_file(File),
    {File, Text}.
