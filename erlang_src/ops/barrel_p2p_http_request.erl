%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reads the head of an HTTP request (RFC 9112) within limits of size and time. Content is never read.
%%%
%%% Runs in the process of the connection.
-module(barrel_p2p_http_request).

%% API
-export([read/3, path/1]).

-export_type([head/0]).

-type head() :: #{
    method := binary(),
    path := binary(),
    headers := [{binary(), binary()}],
    %% whether another request may follow on the connection
    persistent := boolean()
}.

-record(input, {
    socket :: gen_tcp:socket(),
    %% monotonic milliseconds
    deadline :: integer(),
    %% received and not parsed
    bytes :: binary(),
    %% `undefined' until the request line is parsed
    method :: binary() | undefined
}).

%% RFC 9110 recommends support for 8000 bytes.
-define(MAX_LINE_BYTES, 8192).
%% Browsers send the cookies of all applications on localhost.
-define(MAX_HEADER_BYTES, 16384).
-define(MAX_HEADERS, 100).
%% No page takes content. Up to this size it is ignored.
-define(MAX_CONTENT_BYTES, 8192).
%% Normalizing needs hundreds of bytes for each character, and no page has a longer path.
-define(MAX_NORMALIZED_BYTES, 128).

%% @doc Reads one head, beginning with the bytes that were received after the previous one. Returns `closed' if the
%% client closes the connection, or begins no request in time.
-spec read(gen_tcp:socket(), Received :: binary(), TimeoutMs :: pos_integer()) ->
    {ok, head(), Rest :: binary()} | {refused, Method :: binary() | undefined, Status :: 400..599} | closed.
read(Socket, Received, TimeoutMs) ->
    Input = #input{socket = Socket, deadline = erlang:monotonic_time(millisecond) + TimeoutMs, bytes = Received},
    try
        read_line(Input, ?MAX_LINE_BYTES)
    catch
        throw:Failure -> Failure
    end.

%% @doc Returns the path of a request target, without its query and in the normal form of RFC 3986.
-spec path(binary()) -> binary().
path(Target) ->
    [Path | _] = binary:split(Target, <<"?">>),
    IsAscii = fun(Byte) -> Byte < 128 end,
    case byte_size(Path) =< ?MAX_NORMALIZED_BYTES andalso lists:all(IsAscii, binary_to_list(Path)) andalso normalize(Path) of
        Normal when is_binary(Normal) -> Normal;
        _ -> Path
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

%% Older releases throw some of their errors.
normalize(Path) ->
    try
        uri_string:normalize(Path)
    catch
        throw:Error -> Error
    end.

read_line(Input, Room) ->
    case next(http_bin, Input, Room, 414) of
        {{http_request, Method, Target, Version}, Rest, _} ->
            {Headers, Last} = read_headers(Rest#input{method = method(Method)}, ?MAX_HEADER_BYTES, []),
            {ok, head(Target, Version, Headers, Last), Last#input.bytes};
        {{http_error, Empty}, Rest, Left} when Empty =:= <<"\r\n">>; Empty =:= <<"\n">> ->
            read_line(Rest, Left);
        _ ->
            refuse(400, Input)
    end.

method(Method) when is_atom(Method) -> atom_to_binary(Method);
method(Method) -> Method.

read_headers(Input, Room, Headers) ->
    case next(httph_bin, Input, Room, 431) of
        {http_eoh, Rest, _} -> {lists:reverse(Headers), Rest};
        _ when length(Headers) >= ?MAX_HEADERS -> refuse(431, Input);
        {{http_header, _, _, Name, Value}, Rest, Left} -> read_headers(Rest, Left, [{lowercase(Name), trim(Value)} | Headers]);
        _ -> refuse(400, Input)
    end.

%% Returns the next line, the input after it, and what is left of `Room' bytes.
next(Type, #input{bytes = Bytes} = Input, Room, TooLong) ->
    case erlang:decode_packet(Type, Bytes, []) of
        {ok, Line, Rest} when byte_size(Bytes) - byte_size(Rest) =< Room ->
            {Line, Input#input{bytes = Rest}, Room - (byte_size(Bytes) - byte_size(Rest))};
        {more, _} when byte_size(Bytes) =< Room ->
            next(Type, receive_more(Input), Room, TooLong);
        {error, _} ->
            refuse(400, Input);
        _ ->
            refuse(TooLong, Input)
    end.

receive_more(#input{socket = Socket, deadline = Deadline, bytes = Bytes, method = Method} = Input) ->
    case gen_tcp:recv(Socket, 0, max(0, Deadline - erlang:monotonic_time(millisecond))) of
        {ok, More} -> Input#input{bytes = iolist_to_binary([Bytes, More])};
        {error, timeout} when Bytes =/= <<>>; Method =/= undefined -> refuse(408, Input);
        {error, _} -> throw(closed)
    end.

head(Target, {1, Minor}, Headers, #input{method = Method} = Input) ->
    case proplists:get_all_values(<<"host">>, Headers) of
        [_] -> ok;
        [] when Minor =:= 0 -> ok;
        _ -> refuse(400, Input)
    end,
    HasContent = has_content(Headers, Input),
    Closes = [Value || {<<"connection">>, Value} <- Headers, binary:match(lowercase(Value), <<"close">>) =/= nomatch],
    Head = #{method => Method, headers => Headers, persistent => Minor > 0 andalso Closes =:= [] andalso not HasContent},
    case Target of
        {abs_path, Path} -> Head#{path => path(Path)};
        {absoluteURI, _, Host, _, Path} -> Head#{path => path(Path), headers := lists:keystore(<<"host">>, 1, Headers, {<<"host">>, Host})};
        '*' -> Head#{path => <<"*">>};
        _ -> refuse(400, Input)
    end;
head(_Target, _Version, _Headers, Input) ->
    refuse(505, Input).

has_content(Headers, Input) ->
    _ = lists:keymember(<<"transfer-encoding">>, 1, Headers) andalso refuse(411, Input),
    case lists:usort(proplists:get_all_values(<<"content-length">>, Headers)) of
        [] ->
            false;
        [Digits] ->
            _ = re:run(Digits, "^[0-9]+\\z", [{capture, none}]) =:= match orelse refuse(400, Input),
            _ = (byte_size(Digits) > 20 orelse binary_to_integer(Digits) > ?MAX_CONTENT_BYTES) andalso refuse(413, Input),
            binary_to_integer(Digits) > 0;
        _ ->
            refuse(400, Input)
    end.

-spec refuse(400..599, #input{}) -> no_return().
refuse(Status, #input{method = Method}) ->
    throw({refused, Method, Status}).

%% The functions of `string' raise an exception for bytes that are not UTF-8.
lowercase(Bytes) ->
    <<<<(lowercase_byte(Byte))>> || <<Byte>> <= Bytes>>.

lowercase_byte(Byte) when Byte >= $A, Byte =< $Z -> Byte + 32;
lowercase_byte(Byte) -> Byte.

trim(<<>>) ->
    <<>>;
trim(Value) ->
    case binary:last(Value) of
        Space when Space =:= $\s; Space =:= $\t -> trim(binary:part(Value, 0, byte_size(Value) - 1));
        _ -> Value
    end.
