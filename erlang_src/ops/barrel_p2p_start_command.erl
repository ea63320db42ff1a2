%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Builds the command that would start this node with this carrier, for `erl', `rebar3 shell', `iex', `mix' or a
%%% release.
-module(barrel_p2p_start_command).

%% API
-export([text/0]).
%% Internal, exported for tests
-export([text/2]).

-type program() :: rebar3 | iex | mix | release | erl.

%% @doc Returns the command as text for logs and findings. Paths under the current directory are relative.
-spec text() -> unicode:chardata().
text() ->
    {Flag, Name} =
        case net_kernel:longnames() of
            true -> {"name", atom_to_list(node())};
            _ -> {"sname", hd(string:split(atom_to_list(node()), "@"))}
        end,
    text(program(), #{
        flag => Flag,
        name => Name,
        ebin => relative(filename:dirname(filename:absname(code:which(?MODULE)))),
        args_file => relative(filename:absname(filename:join(barrel_p2p_native:priv_dir(), args_file())))
    }).

%% The command must not take the full mesh from a node that has one.
args_file() ->
    case barrel_p2p_flags:connect_all() of
        true -> "barrel_p2p_drop_in.args";
        false -> "barrel_p2p.args"
    end.

%% @private
-spec text(program(), #{flag := string(), name := string(), ebin := string(), args_file := string()}) -> unicode:chardata().
text(rebar3, #{flag := Flag, name := Name, args_file := File}) ->
    ["ERL_FLAGS=\"-args_file ", File, "\" rebar3 shell --", Flag, " ", Name];
text(iex, Paths) ->
    ["iex ", elixir(Paths), " -S mix"];
text(mix, Paths) ->
    ["elixir ", elixir(Paths), " -S mix run --no-halt"];
text(release, _Paths) ->
    %% -proto_dist must not come first: the start script of relx does not use erl_call if a line begins with it.
    "put the flags -epmd_module barrel_p2p_epmd -proto_dist barrel_p2p -start_epmd false into the vm.args of the release";
text(erl, #{flag := Flag, name := Name, ebin := Ebin, args_file := File}) ->
    ["erl -pa ", Ebin, " -args_file ", File, " -", Flag, " ", Name].

%% The distribution starts before mix adds the project's code, so the VM needs `-pa'.
elixir(#{flag := Flag, name := Name, ebin := Ebin, args_file := File}) ->
    ["--erl \"-pa ", Ebin, " -args_file ", File, "\" --", Flag, " ", Name].

program() ->
    Mix = erlang:module_loaded('Elixir.Mix.CLI'),
    Detected = [
        {rebar3, erlang:module_loaded(rebar3)},
        {iex, Mix andalso lists:member("+iex", init:get_plain_arguments())},
        {mix, Mix},
        {release, code:get_mode() =:= embedded}
    ],
    hd([Program || {Program, true} <- Detected] ++ [erl]).

relative(Path) ->
    {ok, Current} = file:get_cwd(),
    case string:prefix(Path, Current ++ "/") of
        nomatch -> Path;
        Below -> Below
    end.
