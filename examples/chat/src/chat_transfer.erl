%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Sends and receives one file over a stream. Each function blocks its caller until the transfer ends.
%%%
%%% A stream has its own flow control, so a large file does not delay the lines of the chat. The protocol:
%%%
%%% <ol>
%%% <li>The sender writes the size (8 bytes), the length of the name (2 bytes) and the name.</li>
%%% <li>The receiver answers with one byte.</li>
%%% <li>The sender writes the contents.</li>
%%% <li>The receiver stores the file and answers with one byte.</li>
%%% </ol>
%%%
%%% To refuse a file, the receiver resets the stream with an error code.
-module(chat_transfer).

%% API
-export([tag/0, send/2, receive_file/1, refuse/2]).

-export_type([refusal/0]).

-type refusal() :: too_large | inbox_full | busy | not_stored.

-define(CODES, [{1, too_large}, {2, inbox_full}, {3, busy}, {4, not_stored}]).
-define(OK, <<0>>).
-define(CHUNK_BYTES, 65536).
%% A transfer without progress for this long fails.
-define(TIMEOUT_MS, 30000).

%% @doc Returns the tag of the streams that carry files.
-spec tag() -> binary().
tag() ->
    <<"chat/file">>.

%% @doc Sends a file to a node. After `ok' that node has stored it.
-spec send(node(), Path :: binary()) -> ok | {error, refusal() | term()}.
send(Node, Path) ->
    case barrel_p2p_streams:open(tag(), Node, #{active => false}) of
        {ok, Stream} ->
            try
                send_over(Stream, Path)
            catch
                throw:{reset, Code} -> {error, proplists:get_value(Code, ?CODES, not_stored)};
                throw:Reason -> {error, Reason}
            after
                barrel_p2p_streams:close(Stream)
            end;
        %% Also the answer if the receiver resets the stream immediately, as a busy one does.
        {error, no_acceptor} ->
            {error, busy};
        {error, _} = Error ->
            Error
    end.

%% @doc Receives a file from a passive stream that the caller owns. Returns its path in the inbox and its size.
-spec receive_file(barrel_p2p_streams:stream()) -> {ok, file:filename(), Bytes :: non_neg_integer()} | {error, term()}.
receive_file(Stream) ->
    try
        <<Size:64, Length:16>> = read(Stream, 10),
        Name = read(Stream, Length),
        ok = check(chat_files:check_space(Size)),
        write(Stream, ?OK),
        Path = check(chat_files:store(Name, fun(File) -> receive_contents(Stream, File, Size) end)),
        _ = barrel_p2p_streams:send(Stream, ?OK, fin),
        {ok, Path, Size}
    catch
        throw:Reason ->
            refuse(Stream, Reason),
            {error, Reason}
    end.

%% @doc Ends a stream. The sender gets `Reason' if it is a {@link refusal()}, and otherwise `not_stored'.
-spec refuse(barrel_p2p_streams:stream(), Reason :: term()) -> ok.
refuse(Stream, Reason) ->
    case lists:keyfind(Reason, 2, ?CODES) of
        {Code, _} -> barrel_p2p_streams:reset(Stream, Code);
        false -> refuse(Stream, not_stored)
    end.

send_over(Stream, Path) ->
    File = check(file:open(Path, [read, raw, binary])),
    try
        Size = filelib:file_size(Path),
        Name = filename:basename(Path),
        write(Stream, <<Size:64, (byte_size(Name)):16, Name/binary>>),
        _ = read(Stream, 1),
        send_contents(Stream, File, Size),
        _ = read(Stream, 1),
        ok
    after
        file:close(File)
    end.

send_contents(_Stream, _File, 0) ->
    ok;
send_contents(Stream, File, Left) ->
    Chunk = check(file:read(File, min(Left, ?CHUNK_BYTES))),
    write(Stream, Chunk),
    send_contents(Stream, File, Left - byte_size(Chunk)).

receive_contents(_Stream, _File, 0) ->
    ok;
receive_contents(Stream, File, Left) ->
    Chunk = read(Stream, min(Left, ?CHUNK_BYTES)),
    ok = check(file:write(File, Chunk)),
    receive_contents(Stream, File, Left - byte_size(Chunk)).

%% To recv/3 the length 0 means any number of bytes.
read(_Stream, 0) -> <<>>;
read(Stream, Length) -> check(barrel_p2p_streams:recv(Stream, Length, ?TIMEOUT_MS)).

write(Stream, Data) ->
    ok = check(barrel_p2p_streams:send(Stream, Data, ?TIMEOUT_MS)).

check(ok) -> ok;
check({ok, Value}) -> Value;
check(eof) -> throw(file_changed);
check({error, Reason}) -> throw(Reason).
