%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The standard input, output and error of the tool. Part of the escript.
%%%
%%% OTP's I/O server replies before it has written, so it reports no full disk. The main process
%%% therefore writes through its own port, which it keeps in its dictionary.
-module(barrel_p2p_cli_stdio).

%% API
-export([open/0, print/1, status/0, print_error/1, format_error/1, is_terminal/0, confirm/1]).

%% @doc Makes {@link print/1} in this process write to descriptor 1, instead of its group leader.
-spec open() -> ok.
open() ->
    ok = io:setopts(standard_error, [{encoding, unicode}]),
    %% The port is busy while a single byte is queued.
    Port = open_port({fd, 1, 1}, [out, binary, {busy_limits_port, {1, 1}}]),
    true = unlink(Port),
    put(?MODULE, {open, Port, monitor(port, Port)}),
    ok.

%% @doc Returns when the text is written or the output has failed, see {@link status/0}.
-spec print(unicode:chardata()) -> ok.
print(Text) ->
    case get(?MODULE) of
        undefined -> io:put_chars(Text);
        {open, Port, Monitor} -> write(Port, Monitor, unicode:characters_to_binary(Text));
        {error, _} -> ok
    end.

%% An empty write suspends the caller while the port is busy.
write(Port, Monitor, Bytes) when is_binary(Bytes) ->
    try port_command(Port, Bytes) of
        true ->
            case erlang:port_info(Port, queue_size) of
                {queue_size, 0} -> ok;
                _ -> write(Port, Monitor, <<>>)
            end
    catch
        error:badarg ->
            receive
                {'DOWN', Monitor, port, Port, Reason} -> put(?MODULE, {error, Reason})
            end,
            ok
    end.

%% @doc Whether all output so far was written.
-spec status() -> ok | {error, file:posix()}.
status() ->
    case get(?MODULE) of
        {error, _} = Error -> Error;
        _ -> ok
    end.

%% @doc The cause and the remedy for an error of {@link status/0}.
-spec format_error(file:posix()) -> unicode:chardata().
format_error(Reason) ->
    Cause = file:format_error(Reason),
    ["the command has run, but its output was not written: ", Cause, "; send it to another place"].

%% @doc Prints a line on standard error, unless that has failed.
-spec print_error(unicode:chardata()) -> ok.
print_error(Text) ->
    Line = ["barrel_p2p: ", barrel_p2p_text:lines(Text), "\n"],
    try
        io:put_chars(standard_error, Line)
    catch
        error:_ -> ok
    end.

%% @doc Whether a user can see a question and answer it. OTP 25 has no function for this.
-spec is_terminal() -> boolean().
is_terminal() ->
    Options = [{args, ["-c", "test -t 0 && test -t 2"]}, nouse_stdio, exit_status],
    Port = open_port({spawn_executable, "/bin/sh"}, Options),
    receive
        {Port, {exit_status, Status}} -> Status =:= 0
    end.

%% @doc Asks on the terminal, and returns whether the answer is yes.
-spec confirm(Question :: string()) -> boolean().
confirm(Question) ->
    io:put_chars(standard_error, [Question, " [y/N] "]),
    Port = open_port({fd, 0, 0}, [in, binary, eof]),
    Answer =
        receive
            {Port, {data, Line}} -> Line;
            {Port, eof} -> <<>>
        end,
    true = port_close(Port),
    re:run(Answer, "^\\s*y(es)?\\s*$", [caseless]) =/= nomatch.
