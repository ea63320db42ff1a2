%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The commands for an authority and its tokens, and `install'. They run in the tool and need
%%% no node. Part of the escript.
-module(barrel_p2p_cli_token).

%% API
-export([runs_here/2, run/3]).

-include_lib("kernel/include/file.hrl").

%% Several times a token with the most revocations.
-define(MAX_INPUT, 1048576).
%% Some secret stores, and a line that is pasted into a terminal, hold no more.
-define(LARGE_TOKEN, 4096).

%% @doc Whether the tool runs this command itself.
-spec runs_here(barrel_p2p_admin_commands:command(), Arguments :: [term()]) -> boolean().
runs_here({"token list", _, _, _, _}, Arguments) -> Arguments =/= [];
runs_here({"revoke", _, _, _, _}, _Arguments) -> true;
runs_here({_, _, _, Function, _}, _Arguments) -> Function =:= tool.

%% @doc Runs a command. `no_node' is a result that could not be handed to the node that the user has named.
-spec run(Name :: string(), Arguments :: [term()], barrel_p2p_cli:options()) ->
    {ok | failed | no_node, Data :: term()} | {error | unreachable, unicode:chardata()}.
run("revoke", [Statement], Options) ->
    barrel_p2p_cli_revoke:deliver_statement(Statement, #{}, Options);
run("revoke", [Statement, Given], Options) ->
    barrel_p2p_cli_revoke:deliver_statement(Statement, Given, Options);
run(Name, Arguments, Options) ->
    case barrel_p2p_cli_client:load_library() of
        ok ->
            case command(Name, Arguments, Options) of
                {error, {_Code, Text}} -> {error, Text};
                Answer -> Answer
            end;
        {error, _} = Error ->
            Error
    end.

command("install", [], Options) ->
    command("install", [#{}], Options);
command("install", [Given], _) ->
    barrel_p2p_install:run(barrel_p2p_cli_dir:resolve("."), Given);
command("authority init", [Dir], Options) ->
    command("authority init", [Dir, #{}], Options);
command("authority init", [Dir, Given], _) ->
    barrel_p2p_authority:init(Dir, Given);
command("token create", [#{authority := Dir} = Given], #{json := IsJson}) ->
    Limits = maps:with([cluster, name, ttl, client, label], Given),
    case barrel_p2p_authority:create(Dir, Limits#{contacts => maps:get(contact, Given, [])}) of
        {ok, Token, Grant} ->
            warn_if_large(byte_size(Token)),
            case IsJson of
                true -> {ok, (barrel_p2p_admin_token:row(Grant))#{token => Token}};
                false -> {ok, [Token, "\n"]}
            end;
        {error, _} = Error ->
            Error
    end;
command("token show", [], _) ->
    case barrel_p2p_token:show(source()) of
        {ok, #{id := Id, revocations := Revoked} = Token} -> {ok, barrel_p2p_admin_token:row(with_state(Token, lists:member(Id, Revoked)))};
        {error, _} = Error -> Error
    end;
command("token list", [#{authority := Dir}], _) ->
    case {barrel_p2p_authority:list(Dir), barrel_p2p_authority:show(Dir)} of
        {{ok, Grants}, {ok, #{revoked := Revoked}}} ->
            WithoutGrant = Revoked -- [Id || #{id := Id} <- Grants],
            Rows = lists:map(fun grant_row/1, Grants),
            {ok, Rows ++ [#{id => Id, state => revoked} || Id <- WithoutGrant]};
        {{ok, _}, Error} ->
            Error;
        {Error, _} ->
            Error
    end;
command("token revoke", [Id, Given], Options) ->
    barrel_p2p_cli_revoke:revoke_token(string:lowercase(Id), Given, Options).

warn_if_large(Size) when Size < ?LARGE_TOKEN ->
    ok;
warn_if_large(Size) ->
    barrel_p2p_cli_stdio:print_error([
        "warning: with its revocations and contacts the token has ", integer_to_list(Size),
        " bytes, and some secret stores hold only 4 KiB; pass it in BARREL_P2P_TOKEN_FILE, and give "
        "tokens a --ttl, so that later tokens can omit their revocations"
    ]).

grant_row(Listed) ->
    {IsRevoked, Grant} = maps:take(revoked, Listed),
    barrel_p2p_admin_token:row(with_state(Grant, IsRevoked)).

with_state(Grant, _IsRevoked = true) -> Grant#{state => revoked};
with_state(Grant, _IsRevoked = false) -> Grant#{state => barrel_p2p_token:state(Grant)}.

%%%===================================================================
%%% Standard input
%%%===================================================================

%% A terminal and /dev/null are devices. A port that reads a directory never reports an end.
source() ->
    case {file:read_file_info("/dev/stdin"), barrel_p2p_cli_client:has_token()} of
        {{ok, #file_info{type = device}}, true} -> configured;
        {{ok, #file_info{type = directory}}, _} -> {text, <<>>};
        _ -> {text, read_input()}
    end.

%% The port exits if the input cannot be read.
read_input() ->
    process_flag(trap_exit, true),
    read_input(open_port({fd, 0, 1}, [in, binary, eof]), <<>>).

read_input(Port, Read) when byte_size(Read) > ?MAX_INPUT ->
    true = port_close(Port),
    Read;
read_input(Port, Read) ->
    receive
        {Port, {data, More}} -> read_input(Port, <<Read/binary, More/binary>>);
        {Port, eof} -> Read;
        {'EXIT', Port, _} -> Read
    end.
