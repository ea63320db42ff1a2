%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about the machine: directories of keys, socket buffers, the versions of the native library and of OTP.
-module(barrel_p2p_doctor_machine).

-behaviour(barrel_p2p_finding).

-include_lib("kernel/include/file.hrl").

%% Callbacks
-export([facts/0, findings/1]).

-export_type([facts/0]).

-type facts() :: #{
    %% directories of keys and their permission bits
    directories := [{file:name_all(), Mode :: non_neg_integer()}],
    %% the size of the socket buffer in bytes, if the system granted less than requested
    small_buffer := undefined | pos_integer(),
    %% datagrams that the kernel has dropped, if it counts them
    drops => undefined | non_neg_integer(),
    version := string(),
    %% version of the native library
    library := string(),
    %% whether it was built from other Rust sources than those that are installed
    other_sources => boolean(),
    %% version of the runtime system: OTP 25.1.1 has 13.1.1
    erts := [non_neg_integer()],
    %% `x86_64-pc-linux-gnu'
    architecture := string()
}.

%% @doc Examines this machine.
-spec facts() -> facts().
facts() ->
    {ok, Version} = application:get_key(barrel_p2p, vsn),
    #{
        directories => directories(),
        small_buffer =>
            case barrel_p2p_endpoint:info() of
                #{small_buffer := Bytes} -> Bytes;
                _ -> undefined
            end,
        drops => barrel_p2p_endpoint:socket_drops(),
        version => Version,
        library => barrel_p2p_native:version(),
        other_sources => barrel_p2p_native:has_other_sources(),
        erts => [list_to_integer(N) || N <- string:lexemes(erlang:system_info(version), ".")],
        architecture => erlang:system_info(system_architecture)
    }.

%% @doc Evaluates the facts.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(Facts) ->
    Checks = [fun directories/1, fun small_buffer/1, fun library/1, fun erts/1],
    lists:append([Check(Facts) || Check <- Checks]).

directories(#{directories := Directories}) ->
    [
        barrel_p2p_finding:new(
            directory_writable,
            error,
            io_lib:format("other users may change keys in ~ts", [Dir]),
            io_lib:format("check that all files in it are yours, then chmod go-w ~ts", [Dir]),
            #{directory => Dir}
        )
     || {Dir, Mode} <- Directories, Mode band 8#022 =/= 0
    ].

small_buffer(#{small_buffer := undefined}) ->
    [];
%% The default buffers of Linux are small, and are enough for most nodes.
small_buffer(#{drops := 0}) ->
    [];
small_buffer(#{small_buffer := Bytes, architecture := Architecture} = Facts) ->
    What = [
        "the system gives sockets ", integer_to_list(Bytes), " bytes of buffer",
        describe_drops(maps:get(drops, Facts, undefined)), ", so bulk transfers can be slower"
    ],
    Remedy = [explain_limits(Architecture), ", and start the node again"],
    [barrel_p2p_finding:new(small_buffer, notice, What, Remedy, #{bytes => Bytes})].

describe_drops(undefined) -> "";
describe_drops(Drops) -> [", which have overflowed (drops: ", integer_to_list(Drops), ")"].

%% A container cannot raise these limits of Linux.
explain_limits(Architecture) ->
    case string:find(Architecture, "linux") of
        nomatch ->
            "sysctl -w kern.ipc.maxsockbuf=8388608";
        _ ->
            "sysctl -w net.core.rmem_max=4194304 net.core.wmem_max=4194304 on the host, also for a "
            "container; keep both in /etc/sysctl.d"
    end.

library(#{version := Version, library := Version, other_sources := true}) ->
    [library_differs(warning, "the native library was built from other sources than the rest of this version", Version)];
library(#{version := Version, library := Version}) ->
    [];
library(#{version := Version, library := Library}) ->
    Text = io_lib:format("the native library is that of version ~ts, and the rest of ~ts", [Library, Version]),
    [library_differs(error, Text, Library)].

library_differs(Severity, Text, Library) ->
    Remedy = barrel_p2p_native:rebuild_remedy() ++ ", and start the node again; BARREL_P2P_NIF and BARREL_P2P_PREBUILT may name an old one",
    barrel_p2p_finding:new(library_differs, Severity, Text, Remedy, #{library => list_to_binary(Library)}).

%% The bug depends on weak memory ordering, so x86-64 is not affected.
erts(#{architecture := "x86_64" ++ _}) ->
    [];
erts(#{erts := Version}) when Version < [13, 1, 1] ->
    [
        barrel_p2p_finding:new(
            old_otp,
            error,
            "this Erlang/OTP loses wake-ups of distribution (GH-6309): a connection may hang",
            "use OTP 25.1.1 or newer",
            #{}
        )
    ];
erts(_) ->
    [].

%%%===================================================================
%%% Internal
%%%===================================================================

directories() ->
    %% the directories in use; a client keeps its keys in memory
    Keys = [Dir || Dir <- [barrel_p2p_settings:value(auth_key_dir)], Dir =/= undefined],
    Certificates = [Dir || Dir <- [barrel_p2p_settings:value(quic_cert_dir)], Dir =/= undefined],
    [
        {Dir, Mode}
     || Dir <- Keys ++ [filename:join(Dir, "trusted") || Dir <- Keys] ++ Certificates,
        {ok, #file_info{mode = Mode, access = Access}} <- [file:read_file_info(Dir)],
        %% a mode that lets everyone write means nothing on a read-only mount
        Mode band 8#002 =:= 0 orelse Access =:= read_write
    ].
