%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Uploads files to peers through streams, and the server that accepts them. The id of a request
%%% decides the bytes of its file, so the reader can tell a whole file from a damaged one.
-module(shop_streams).
-behaviour(gen_server).

%% API
-export([start_link/0, request/0]).
%% Callbacks
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-define(TAG, <<"files">>).
-define(FILE_BYTES, 40000).
-define(REPLY_MS, 10000).

-spec start_link() -> gen_server:start_ret().
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

-spec request() -> ok.
request() ->
    case barrel_p2p:members() -- [node()] of
        [] ->
            ok;
        Peers ->
            Peer = shop:pick(Peers),
            {_Id, _Result} = shop_journal:request({upload, Peer}, fun(Id) -> upload(Id, Peer) end),
            ok
    end.

upload(Id, Peer) ->
    case barrel_p2p_streams:open(?TAG, Peer, #{active => false}) of
        {ok, Stream} -> await_receipt(barrel_p2p_streams:send(Stream, make_file(Id), fin), Stream);
        {error, _} = Error -> Error
    end.

await_receipt(ok, Stream) -> barrel_p2p_streams:recv(Stream, 0, ?REPLY_MS);
await_receipt({error, _} = Error, _Stream) -> Error.

make_file(Id) ->
    Bytes = crypto:crypto_one_time(aes_128_ctr, <<Id:128>>, <<0:128>>, <<0:?FILE_BYTES/unit:8>>, true),
    <<Id:64, Bytes/binary>>.

-spec init([]) -> {ok, []}.
init([]) ->
    ok = barrel_p2p_streams:register_acceptor(?TAG, self(), #{active => false}),
    {ok, []}.

-spec handle_call(term(), gen_server:from(), []) -> {noreply, []}.
handle_call(_Request, _From, State) ->
    {noreply, State}.

-spec handle_cast(term(), []) -> {noreply, []}.
handle_cast(_Message, State) ->
    {noreply, State}.

-spec handle_info({barrel_p2p_stream, barrel_p2p_streams:stream(), term()}, []) -> {noreply, []}.
handle_info({barrel_p2p_stream, Stream, {opened, ?TAG, _Peer}}, State) ->
    Reader = spawn(fun() ->
        receive
            owner -> read_file(Stream, <<>>)
        end
    end),
    ok = barrel_p2p_streams:controlling_process(Stream, Reader),
    Reader ! owner,
    {noreply, State};
handle_info({barrel_p2p_stream, _Stream, _End}, State) ->
    {noreply, State}.

read_file(Stream, Read) ->
    case barrel_p2p_streams:recv(Stream, 0) of
        {ok, Bytes} ->
            read_file(Stream, <<Read/binary, Bytes/binary>>);
        {error, fin} ->
            shop_journal:record({file_ended, judge_file(Read)}),
            barrel_p2p_streams:send(Stream, <<"!">>, fin);
        {error, _} = Error ->
            Error
    end.

judge_file(<<Id:64, _/binary>> = File) ->
    case make_file(Id) of
        File -> whole;
        _ -> damaged
    end;
judge_file(_Short) ->
    damaged.
