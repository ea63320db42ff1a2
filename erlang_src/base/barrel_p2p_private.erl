%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Creates directories and files that only this user can access, from their first moment.
%%%
%%% `file' can change a mode only afterwards. Another node that looks in between refuses the
%%% directory, and another user could open it. So a shell with a strict `umask' creates them: this
%%% module is part of the escript, which has no native library. The functions run in the caller.
-module(barrel_p2p_private).

%% API
-export([make_dir/1, write_file/2]).

%% @doc Creates a directory with mode 0700. Fails if the path exists.
-spec make_dir(file:filename_all()) -> ok | {error, Cause :: unicode:chardata()}.
make_dir(Dir) ->
    %% The PATH of a service may be empty.
    create("PATH=/usr/bin:/bin:$PATH; exec mkdir -m 700 -- \"$1\"", Dir).

%% @doc Creates a file with mode 0600. Fails if the path exists.
-spec write_file(file:filename_all(), iodata()) -> ok | {error, Cause :: unicode:chardata()}.
write_file(File, Bytes) ->
    %% the shell would accept a device, a pipe, or a link to one
    case file:read_link_info(File, [raw]) of
        {ok, _} -> {error, "file exists"};
        {error, _} -> write_new_file(File, Bytes)
    end.

write_new_file(File, Bytes) ->
    case create("set -C; : >\"$1\"", File) of
        ok -> explain(file:write_file(File, Bytes));
        {error, _} = Error -> Error
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

create(Command, Path) ->
    Arguments = ["-c", "umask 077; " ++ Command, "sh", Path],
    Options = [{args, Arguments}, {env, [{"LC_ALL", "C"}]}, exit_status, stderr_to_stdout, binary],
    try open_port({spawn_executable, "/bin/sh"}, Options) of
        Port -> await_exit(Port, <<>>)
    catch
        error:Reason -> {error, ["/bin/sh does not start: ", file:format_error(Reason)]}
    end.

await_exit(Port, Output) ->
    receive
        {Port, {data, More}} ->
            await_exit(Port, <<Output/binary, More/binary>>);
        {Port, {exit_status, Status}} ->
            ok = forget_port(Port),
            to_result(Status, Output);
        {'EXIT', Port, Reason} ->
            explain({error, Reason})
    end.

%% The caller may trap exits.
forget_port(Port) ->
    true = unlink(Port),
    receive
        {'EXIT', Port, _} -> ok
    after 0 -> ok
    end.

to_result(0, _Output) ->
    ok;
to_result(_Status, Output) ->
    Cause = lists:last(binary:split(Output, <<": ">>, [global])),
    {error, string:lowercase(string:trim(binary_to_list(Cause)))}.

explain(ok) -> ok;
explain({error, Reason}) -> {error, file:format_error(Reason)}.
