%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A replacement for OTP's `erl_call', for the start script of a release.
%%%
%%% OTP's program uses TCP and cannot connect to a node with this carrier. This one connects like the tool
%%% ({@link barrel_p2p_cli_client}), so it needs no cookie and no cluster secret. It accepts the options that the relx start script passes,
%%% and prints results in the same format.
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
%% Extra time for the node's reply, beyond the call's timeout.
-define(REPLY_MARGIN_MS, 10000).

%% @doc Entry point for `erl -run barrel_p2p_cli_call main -extra ARGUMENT...'. Prints the result, or exits with
%% code 1 on an error.
-spec main() -> no_return().
main() ->
    ok = barrel_p2p_cli_stdio:open(),
    Result =
        case parse(init:get_plain_arguments()) of
            {ok, Call} -> run(Call);
            {error, _} = Error -> Error
        end,
    case Result of
        {ok, Text} ->
            barrel_p2p_cli_stdio:print(Text),
            case barrel_p2p_cli_stdio:status() of
                {error, Reason} when Reason =/= epipe -> fail(barrel_p2p_cli_stdio:format_error(Reason));
                _ -> halt(0)
            end;
        {error, Why} ->
            fail(Why)
    end.

-spec fail(unicode:chardata()) -> no_return().
fail(Why) ->
    io:put_chars(standard_error, ["erl_call: ", Why, "\n"]),
    halt(1).

%% @private
-spec parse([string()]) -> {ok, call()} | {error, unicode:chardata()}.
parse(Words) ->
    parse(Words, #{node => undefined, timeout => 60000}).

parse([Flag, Node | Words], Call) when Flag =:= "-name"; Flag =:= "-sname"; Flag =:= "-n" ->
    parse(Words, Call#{node := Node});
parse(["-timeout", Seconds | Words], Call) ->
    case string:to_integer(Seconds) of
        {Number, ""} when is_integer(Number), Number > 0 -> parse(Words, Call#{timeout := Number * 1000});
        _ -> {error, "-timeout needs a number of seconds"}
    end;
%% cookie and address are not needed
parse([Flag, _ | Words], Call) when Flag =:= "-c"; Flag =:= "-address" ->
    parse(Words, Call);
%% this VM needs no node name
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
        %% OTP 29 splits an empty string into []
        Empty when Empty =:= []; Empty =:= [""] ->
            {error, ?USAGE};
        [Module] ->
            {ok, {Module, "start", []}};
        [Module, Function] ->
            {ok, {Module, Function, []}};
        [Module, Function, Arguments] ->
            case scan_and_parse(Arguments, fun erl_parse:parse_term/1) of
                {ok, Terms} when is_list(Terms) -> {ok, {Module, Function, Terms}};
                {ok, _} -> {error, [Arguments, " is not an Erlang list"]};
                {error, _} = Error -> Error
            end
    end.

%% The final full stop is optional.
scan_and_parse(Text, Parse) ->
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
    case scan_and_parse(Text, fun erl_parse:parse_exprs/1) of
        {ok, Expressions} ->
            case call("erl_eval", "exprs", [Expressions, []], Call) of
                %% the start script expects this on one line
                {ok, {value, Value, _}} -> {ok, io_lib:format("{ok, ~0tp}", [Value])};
                {error, _} = Error -> Error
            end;
        {error, _} = Error ->
            Error
    end.

call(Module, Function, Arguments, #{node := Given, timeout := Timeout} = Options) ->
    case barrel_p2p_cli_client:connect(Given, Options) of
        {ok, Socket, Node} ->
            Words = [atom_to_binary(Node), unicode:characters_to_binary(Module), unicode:characters_to_binary(Function)],
            _ = barrel_p2p_admin_socket:send(Socket, {"rpc", Words ++ [term_to_binary(Arguments)], Timeout}),
            case barrel_p2p_admin_socket:recv(Socket, Timeout + ?REPLY_MARGIN_MS) of
                {ok, {ok, Result}} -> {ok, Result};
                {ok, {error, Why}} -> {error, Why};
                {error, Reason} -> {error, ["the node did not answer: ", atom_to_list(Reason)]}
            end;
        {error, _} = Error ->
            Error
    end.
