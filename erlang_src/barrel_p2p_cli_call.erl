%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The program `erl_call' of OTP, for the start script of a release.
%%%
%%% OTP's own speaks TCP and cannot connect to a node with this carrier. This one asks the node through the socket of
%%% the command-line tool, so it needs neither a name nor the secret of the cluster. It knows the options that the start
%%% script of relx gives, and its answers have the same form.
%%%
%%% It runs in the VM that `priv/relx/erl_call' starts.
-module(barrel_p2p_cli_call).

%% API
-export([main/0]).
%% Internal, exported for tests
-export([parse/1]).

-export_type([call/0]).

-type call() :: #{
    %% undefined: the only node of this user
    node := string() | undefined,
    timeout := pos_integer(),
    apply => {Module :: string(), Function :: string(), Arguments :: [term()]},
    eval => string()
}.

-define(USAGE, "usage: erl_call [-name NODE | -sname NODE] [-timeout SECONDS] -a 'MODULE [FUNCTION [ARGUMENTS]]' | -e TEXT").
%% What a node needs beyond the time that the call was given.
-define(ANSWER_MS, 10000).

%% @doc For `erl -run barrel_p2p_cli_call main -extra ARGUMENT...'. Prints the result, and ends with exit code 1 when there
%% is none.
-spec main() -> no_return().
main() ->
    _ = [io:setopts(Device, [{encoding, unicode}]) || Device <- [standard_io, standard_error]],
    Result =
        case parse(init:get_plain_arguments()) of
            {ok, Call} -> run(Call);
            {error, _} = Error -> Error
        end,
    case Result of
        {ok, Text} ->
            io:put_chars(Text),
            halt(0);
        {error, Why} ->
            io:put_chars(standard_error, ["erl_call: ", Why, "\n"]),
            halt(1)
    end.

%% @private
-spec parse([string()]) -> {ok, call()} | {error, unicode:chardata()}.
parse(Words) ->
    parse(Words, #{node => undefined, timeout => 60000}).

parse([Flag, Node | Words], Call) when Flag =:= "-name"; Flag =:= "-sname"; Flag =:= "-n" ->
    parse(Words, Call#{node := Node});
parse(["-timeout", Seconds | Words], Call) ->
    case string:to_integer(Seconds) of
        {Number, ""} when is_integer(Number), Number > 0 -> parse(Words, Call#{timeout := Number * 1000});
        _ -> {error, "-timeout wants a number of seconds"}
    end;
%% cookie and address are not needed
parse([Flag, _ | Words], Call) when Flag =:= "-c"; Flag =:= "-address" ->
    parse(Words, Call);
%% nor is a name of its own
parse([Flag | Words], Call) when Flag =:= "-r"; Flag =:= "-R" ->
    parse(Words, Call);
parse(["-a", Text | Words], Call) ->
    case split(Text) of
        {ok, Apply} -> parse(Words, Call#{apply => Apply});
        {error, _} = Error -> Error
    end;
parse(["-e", Text | Words], Call) ->
    parse(Words, Call#{eval => Text});
parse([], #{apply := _} = Call) when not is_map_key(eval, Call) ->
    {ok, Call};
parse([], #{eval := _} = Call) when not is_map_key(apply, Call) ->
    {ok, Call};
parse(_, _) ->
    {error, ?USAGE}.

split(Text) ->
    case [string:trim(Part) || Part <- re:split(string:trim(Text), "\\s+", [{parts, 3}, {return, list}, unicode])] of
        %% OTP 29 splits an empty text into no part
        Empty when Empty =:= []; Empty =:= [""] ->
            {error, ?USAGE};
        [Module] ->
            {ok, {Module, "start", []}};
        [Module, Function] ->
            {ok, {Module, Function, []}};
        [Module, Function, Arguments] ->
            case tokens(Arguments, fun erl_parse:parse_term/1) of
                {ok, Terms} when is_list(Terms) -> {ok, {Module, Function, Terms}};
                {ok, _} -> {error, [Arguments, " is no Erlang list"]};
                {error, _} = Error -> Error
            end
    end.

%% The full stop at the end may be left out.
tokens(Text, Parse) ->
    case erl_scan:string(string:trim(Text, trailing, ". \t\r\n") ++ " .") of
        {ok, Tokens, _} ->
            case Parse(Tokens) of
                {ok, _} = Ok -> Ok;
                {error, {_, Module, Reason}} -> {error, Module:format_error(Reason)}
            end;
        {error, {_, Module, Reason}, _} ->
            {error, Module:format_error(Reason)}
    end.

run(#{apply := {Module, Function, Arguments}} = Call) ->
    case call(Module, Function, Arguments, Call) of
        {ok, Result} -> {ok, io_lib:format("~tp", [Result])};
        {error, _} = Error -> Error
    end;
run(#{eval := Text} = Call) ->
    case tokens(Text, fun erl_parse:parse_exprs/1) of
        {ok, Expressions} ->
            case call("erl_eval", "exprs", [Expressions, []], Call) of
                %% the start script looks for this in one line
                {ok, {value, Value, _}} -> {ok, io_lib:format("{ok, ~0tp}", [Value])};
                {error, _} = Error -> Error
            end;
        {error, _} = Error ->
            Error
    end.

call(Module, Function, Arguments, #{node := Given, timeout := Timeout}) ->
    case barrel_p2p_admin_socket:find(Given) of
        {ok, Socket, Node} ->
            Words = [atom_to_binary(Node), unicode:characters_to_binary(Module), unicode:characters_to_binary(Function)],
            _ = barrel_p2p_admin_socket:send(Socket, {"rpc", Words ++ [term_to_binary(Arguments)], Timeout}),
            case barrel_p2p_admin_socket:recv(Socket, Timeout + ?ANSWER_MS) of
                {ok, {ok, Result}} -> {ok, Result};
                {ok, {error, Why}} -> {error, Why};
                {error, Reason} -> {error, ["the node did not answer: ", atom_to_list(Reason)]}
            end;
        {error, _} = Error ->
            Error
    end.
