%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Accepts the streams that carry files, and starts a process for each.
-module(chat_inbox).
-behaviour(gen_server).

%% API
-export([start_link/0]).
%% Callbacks
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-type receivers() :: [pid()].

%% Limits the processes and open files that other nodes can cause.
-define(MAX_TRANSFERS, 4).

%% @doc Starts the acceptor.
-spec start_link() -> gen_server:start_ret().
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @private
-spec init([]) -> {ok, receivers()}.
init([]) ->
    process_flag(trap_exit, true),
    ok = chat_files:remove_partial(),
    %% A passive stream makes the sender wait for the disk, so no data piles up in a mailbox.
    ok = barrel_p2p_streams:register_acceptor(chat_transfer:tag(), self(), #{active => false}),
    {ok, []}.

%% @private
-spec handle_call(term(), gen_server:from(), receivers()) -> {reply, {error, unknown_call}, receivers()}.
handle_call(_Request, _From, Receivers) ->
    {reply, {error, unknown_call}, Receivers}.

%% @private
-spec handle_cast(term(), receivers()) -> {noreply, receivers()}.
handle_cast(_Message, Receivers) ->
    {noreply, Receivers}.

%% @private
-spec handle_info(term(), receivers()) -> {noreply, receivers()}.
handle_info({barrel_p2p_stream, Stream, {opened, _Tag, _From}}, Receivers) when length(Receivers) >= ?MAX_TRANSFERS ->
    ok = chat_transfer:refuse(Stream, busy),
    {noreply, Receivers};
handle_info({barrel_p2p_stream, Stream, {opened, _Tag, From}}, Receivers) ->
    Receiver = proc_lib:spawn_link(fun() -> receive_file(Stream, From) end),
    _ = barrel_p2p_streams:controlling_process(Stream, Receiver),
    Receiver ! stream_is_yours,
    {noreply, [Receiver | Receivers]};
handle_info({'EXIT', Receiver, _Reason}, Receivers) ->
    {noreply, lists:delete(Receiver, Receivers)};
handle_info(_Message, Receivers) ->
    {noreply, Receivers}.

receive_file(Stream, From) ->
    receive
        stream_is_yours -> ok
    end,
    Sender =
        case chat_people:others() of
            #{From := #{nick := Nick}} -> Nick;
            #{} -> barrel_p2p_text:value(From)
        end,
    case chat_transfer:receive_file(Stream) of
        {ok, Path, Bytes} ->
            chat_session:notify([Sender, " sent you a file: ", Path, " (", chat_view:bytes(Bytes), ")"]);
        {error, Reason} ->
            chat_session:notify(["A file from ", Sender, " was not received: ", chat_view:reason(Reason)])
    end.
