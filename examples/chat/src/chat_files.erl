%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The directory of received files. A sender cannot write outside it, replace a file or fill the disk.
%%%
%%% All functions run in the caller.
-module(chat_files).

%% API
-export([dir/0, remove_partial/0, check_space/1, store/2, safe_name/1]).

%% Safe names never begin with a dot, so they cannot collide with this prefix.
-define(PARTIAL, ".partial-").
-define(MAX_NAME_BYTES, 100).

%% @doc Returns the directory: `inbox_dir', or by default `data/NODE/inbox'.
-spec dir() -> file:filename().
dir() ->
    application:get_env(chat, inbox_dir, filename:join(["data", node(), "inbox"])).

%% @doc Removes the incomplete files that a killed node has left.
-spec remove_partial() -> ok.
remove_partial() ->
    lists:foreach(fun file:delete/1, find(?PARTIAL ++ "*")).

%% @doc Checks the limits for a new file. Transfers in progress count with the bytes that have arrived.
-spec check_space(Bytes :: non_neg_integer()) -> ok | {error, too_large | inbox_full}.
check_space(Bytes) ->
    {ok, MaxFile} = application:get_env(chat, max_file_bytes),
    {ok, MaxInbox} = application:get_env(chat, max_inbox_bytes),
    %% An empty file also takes space on the disk.
    Used = lists:sum([max(4096, filelib:file_size(Path)) || Path <- find("*")]),
    if
        Bytes > MaxFile -> {error, too_large};
        Used + Bytes > MaxInbox -> {error, inbox_full};
        true -> ok
    end.

%% @doc Calls `Write' with a new file, then gives that file an unused name similar to `Name' and returns its path.
%% If `Write' raises an exception, no file remains.
-spec store(Name :: binary(), Write :: fun((file:io_device()) -> ok)) -> {ok, file:filename()} | {error, term()}.
store(Name, Write) ->
    Partial = filename:join(dir(), ?PARTIAL ++ integer_to_list(erlang:unique_integer([positive]))),
    _ = filelib:ensure_dir(Partial),
    case file:open(Partial, [write, exclusive, raw, binary]) of
        {ok, File} ->
            try
                ok = Write(File),
                link_unused(Partial, safe_name(Name), 1)
            after
                _ = file:close(File),
                file:delete(Partial)
            end;
        {error, _} = Error ->
            Error
    end.

%% @doc Makes a name of ASCII letters, digits, `.', `-' and `_' that is neither hidden nor an option of a command.
-spec safe_name(binary()) -> string().
safe_name(Name) ->
    Plain = re:replace(Name, "[^A-Za-z0-9._-]+", "_", [global, {return, list}]),
    %% A long name keeps its end, which has the extension.
    Short = lists:nthtail(max(0, length(Plain) - ?MAX_NAME_BYTES), Plain),
    case string:trim(Short, leading, "._-") of
        "" -> "file";
        Safe -> Safe
    end.

%% Unlike a rename, a link fails if the name exists.
link_unused(Partial, Name, Number) ->
    Path = filename:join(dir(), add_number(Name, Number)),
    case file:make_link(Partial, Path) of
        ok -> {ok, Path};
        {error, eexist} -> link_unused(Partial, Name, Number + 1);
        {error, _} = Error -> Error
    end.

add_number(Name, 1) -> Name;
add_number(Name, Number) -> lists:concat([filename:rootname(Name), "-", Number, filename:extension(Name)]).

find(Pattern) ->
    [filename:join(dir(), Name) || Name <- filelib:wildcard(Pattern, dir())].
