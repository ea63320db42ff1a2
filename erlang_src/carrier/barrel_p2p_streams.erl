%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Byte streams between processes on two nodes, independent of the distribution.
%%%
%%% Accept the streams of a tag on one node:
%%%
%%% ```
%%% ok = barrel_p2p_streams:register_acceptor(<<"uploads">>, self(), #{active => false}).
%%% '''
%%%
%%% Open a stream on another node, where `Peer' is the name of the first:
%%%
%%% ```
%%% %% On the other node
%%% {ok, Out} = barrel_p2p_streams:open(<<"uploads">>, Peer),
%%% ok = barrel_p2p_streams:send(Out, <<"hello">>, fin).
%%% '''
%%%
%%% The acceptor gets the stream, and reads from it:
%%%
%%% ```
%%% In = receive {barrel_p2p_stream, Stream, {opened, <<"uploads">>, _Node}} -> Stream end,
%%% {ok, <<"hello">>} = barrel_p2p_streams:recv(In, 5, 30000),
%%% ok = barrel_p2p_streams:close(In).
%%% '''
%%%
%%% A tag names the purpose of a stream. One process per node accepts the streams of a tag, and any process can open them.
%%% Streams run over the authenticated link between the two nodes and keep it open. They need no distribution channel.
%%% A slow reader blocks only its own writer.
%%%
%%% The conventions are those of `gen_tcp'. A stream has an owner and closes when the owner exits. In passive mode the
%%% owner reads with {@link recv/3}. In active mode, the default, it receives messages:
%%%
%%% <pre>
%%% {barrel_p2p_stream, Stream, {opened, Tag, Node}}   to the acceptor, which now owns the stream
%%% {barrel_p2p_stream, Stream, {data, Binary}}
%%% {barrel_p2p_stream, Stream, fin}                   the other side sends no more data
%%% {barrel_p2p_stream, Stream, passive}               the count of {active, N} has reached zero
%%% {barrel_p2p_stream, Stream, {reset, Code}}         ended: by reset/2, or by an abnormal exit of the other owner
%%% {barrel_p2p_stream, Stream, {closed, Reason}}      ended: normal, or the cause of the failure
%%% </pre>
%%%
%%% Each side ends its own direction by passing `fin' to {@link send/3}. {@link close/1} or a normal exit of the owner ends both
%%% directions, and data already sent is still delivered. The side that closes receives no further messages.
%%% If the owner exits before its direction has ended, with any other reason, the other side gets the data and then
%%% `{reset, 16#ffffffff}' in place of `fin'. That includes `shutdown' and `{shutdown, _}', so call {@link close/1}
%%% before such an exit if the data is complete. A stream that its acceptor has never used is reset by any exit.
%%%
%%% The server of this module tracks the acceptors and hands incoming streams to them. No data passes through it.
-module(barrel_p2p_streams).
-behaviour(gen_server).

%% API
-export([
    register_acceptor/2,
    register_acceptor/3,
    unregister_acceptor/1,
    list_acceptors/0,
    open/2,
    open/3,
    send/2,
    send/3,
    recv/2,
    recv/3,
    setopts/2,
    controlling_process/2,
    close/1,
    reset/2,
    info/1,
    list/0,
    list/1
]).
%% Internal
-export([start_link/0, publish_tags/0, create_table/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-export_type([stream/0, tag/0, info/0]).

-type stream() :: term().
%% The handle of a stream. Treat it as opaque.

-type tag() :: binary().
%% The purpose of a stream, in 1 to 255 bytes. The prefix `barrel_p2p:' is reserved.

-type active() :: boolean() | once | 1..32767.
%% As the option `active' of `gen_tcp'.

-type info() :: #{
    stream := stream(),
    tag := tag(),
    node := node() | undefined,
    owner := pid(),
    opened_here := boolean(),
    active := active(),
    priority := 0..255,
    sent_bytes := non_neg_integer(),
    received_bytes := non_neg_integer(),
    queued := non_neg_integer(),
    waiting := non_neg_integer()
}.
%% The state of a stream. `opened_here' says whether this node opened it. `queued' counts the bytes
%% that wait to be sent. `waiting' counts the bytes that are received but not yet read.

-type ended() :: closed | {reset, Code :: non_neg_integer()}.

%% Rows {Tag, Pid, Active}. The supervisor owns the table, so that acceptors survive a crash of the server.
-define(TABLE, barrel_p2p_acceptors).
-define(OPEN_MS, 10000).
%% The same limit as in gen_tcp.
-define(MAX_LENGTH, 16#4000000).
%% Larger reads run on a dirty scheduler.
-define(LARGE, 1048576).
%% The reset code that also follows an abnormal exit of the owner.
-define(ABORTED, 16#ffffffff).

%%%===================================================================
%%% Acceptors
%%%===================================================================

%% @doc Like {@link register_acceptor/3} with `#{active => true}'.
-spec register_acceptor(tag(), pid()) -> ok | {error, conflict | bad_tag}.
register_acceptor(Tag, Pid) ->
    register_acceptor(Tag, Pid, #{}).

%% @doc Makes the local process `Pid' the owner of every stream that a member opens with `Tag'. The option `active' is the
%% initial mode of these streams. The registration ends when the process exits.
%%
%% Returns `{error, conflict}' if another process accepts the tag, and `{error, bad_tag}' for an invalid or reserved tag.
-spec register_acceptor(tag(), pid(), barrel_p2p:or_list(#{active => active()})) -> ok | {error, conflict | bad_tag}.
register_acceptor(Tag, Pid, Options) when is_pid(Pid), node(Pid) =:= node() ->
    Subject = {"barrel_p2p_streams:register_acceptor", [active]},
    Active = active(barrel_p2p_options:warn_unknown(Subject, Options)),
    case is_tag(Tag) of
        true -> gen_server:call(?MODULE, {register, Tag, Pid, Active}, infinity);
        false -> {error, bad_tag}
    end.

%% @doc Refuses new streams with this tag. Open streams are not affected.
-spec unregister_acceptor(tag()) -> ok.
unregister_acceptor(Tag) when is_binary(Tag) ->
    gen_server:call(?MODULE, {unregister, Tag}, infinity).

%% @doc Returns the registered acceptors, sorted by tag.
-spec list_acceptors() -> [{tag(), pid()}].
list_acceptors() ->
    lists:sort([{Tag, Pid} || {Tag, Pid, _} <- ets:tab2list(?TABLE)]).

%%%===================================================================
%%% Streams
%%%===================================================================

%% @doc Like {@link open/3} with the default options.
-spec open(tag(), node()) -> {ok, stream()} | {error, Reason :: term()}.
open(Tag, Node) ->
    open(Tag, Node, #{}).

%% @doc Opens a stream to the acceptor of `Tag' on the member `Node'. The caller owns the stream.
%%
%% Options: `priority' (default 0; streams with a higher priority send first), `timeout' in milliseconds (default 10000)
%% and `active' (default `true'). An invalid value raises `badarg'. Errors:
%%
%% <ul>
%% <li>`no_acceptor': `Node' has no acceptor for the tag, or is draining.</li>
%% <li>`{connect, Reason}': `Node' was not reached.</li>
%% <li>`{auth, Reason}': one of the two nodes refused the other.</li>
%% <li>`draining': this node is draining ({@link barrel_p2p:drain/1}).</li>
%% <li>`too_many_streams': this node has opened 16,384 streams to `Node' that have not ended.</li>
%% <li>`system_limit': this VM is at its process limit, and each stream needs a process.</li>
%% <li>`bad_tag', `timeout'.</li>
%% </ul>
-spec open(tag(), node(), barrel_p2p:or_list(#{priority => 0..255, timeout => pos_integer(), active => active()})) ->
    {ok, stream()}
    | {error, no_acceptor | timeout | bad_tag | draining | too_many_streams | system_limit}
    | {error, {connect, term()} | {auth, term()} | term()}.
open(Tag, Node, Given) when is_atom(Node) ->
    Subject = {"barrel_p2p_streams:open", [active, priority, timeout]},
    Options = barrel_p2p_options:warn_unknown(Subject, Given),
    case {is_tag(Tag), barrel_p2p_endpoint:handle()} of
        _ when not is_map(Options) -> error(badarg, [Tag, Node, Given]);
        {false, _} -> {error, bad_tag};
        {true, {error, closed}} -> {error, {connect, no_endpoint}};
        {true, {ok, _}} when Node =:= node() -> {error, {connect, self}};
        {true, {ok, Endpoint}} ->
            case {barrel_p2p_dist:is_node_name(Node), barrel_p2p_lifecycle:is_draining()} of
                {true, false} -> open(Endpoint, Tag, Node, Options);
                {true, true} -> {error, draining};
                {false, _} -> {error, {connect, bad_name}}
            end
    end.

open(Endpoint, Tag, Node, Options) ->
    %% Validate first, so that a `badarg' does not leak an open stream.
    Active = active(Options),
    Priority = maps:get(priority, Options, 0),
    Timeout = maps:get(timeout, Options, ?OPEN_MS),
    IsValid =
        is_integer(Priority) andalso Priority >= 0 andalso Priority < 256 andalso
            is_integer(Timeout) andalso Timeout > 0,
    _ = IsValid orelse error(badarg, [Tag, Node, Options]),
    Deadline = deadline(Timeout),
    Open = fun(Dial) -> barrel_p2p_nif:stream_open(Endpoint, atom_to_binary(Node), Tag, Dial) end,
    case barrel_p2p_dial:open(Node, Open, fun() -> max(1, remaining_ms(Deadline)) end) of
        {ok, Stream, _Peer} ->
            ok = barrel_p2p_nif:stream_priority(Stream, Priority),
            case set_first_owner(Stream, self(), [], Active) of
                ok -> {ok, Stream};
                {error, system_limit} -> {error, system_limit}
            end;
        {error, no_secret} ->
            {error, {auth, no_secret}};
        {error, {no_address, _} = Reason} ->
            {error, {connect, Reason}};
        {error, _} = Error ->
            Error
    end.

%% @doc Queues `Data' for sending. Blocks while the send queue is full. Returns `{error, closed}' or
%% `{error, {reset, Code}}' if the stream has ended.
-spec send(stream(), iodata()) -> ok | {error, ended()}.
send(Stream, Data) ->
    send(Stream, erlang:iolist_to_iovec(Data), false, infinity).

%% @doc Like {@link send/2}. With `fin', also ends this direction of the stream. With a timeout in milliseconds, returns
%% `{error, timeout}' if the queue stays full that long. None of `Data' is sent then.
-spec send(stream(), iodata(), fin | timeout()) -> ok | {error, ended() | timeout}.
send(Stream, Data, fin) ->
    send(Stream, erlang:iolist_to_iovec(Data), true, infinity);
send(Stream, Data, Timeout) ->
    send(Stream, erlang:iolist_to_iovec(Data), false, deadline(Timeout)).

send(Stream, Parts, Fin, Deadline) ->
    case barrel_p2p_nif:stream_send(Stream, Parts, Fin) of
        full ->
            case await(Stream, writable, Deadline) of
                ok -> send(Stream, Parts, Fin, Deadline);
                timeout -> {error, timeout}
            end;
        Result ->
            Result
    end.

%% @doc Like {@link recv/3} with the timeout `infinity'.
-spec recv(stream(), Length :: non_neg_integer()) -> {ok, binary()} | {error, fin | ended() | einval | enomem}.
recv(Stream, Length) ->
    recv(Stream, Length, infinity).

%% @doc Reads exactly `Length' bytes from a passive stream, or all available bytes if `Length' is 0. `Timeout' is in
%% milliseconds. Errors:
%%
%% <ul>
%% <li>`fin': the other side sends no more data. Fewer than `Length' bytes may remain for a shorter read.</li>
%% <li>`timeout': the bytes received so far remain for the next read.</li>
%% <li>`closed', `{reset, Code}': the stream has ended.</li>
%% <li>`einval': the stream is active.</li>
%% <li>`enomem': `Length' exceeds 64 MiB.</li>
%% </ul>
-spec recv(stream(), Length :: non_neg_integer(), timeout()) ->
    {ok, binary()} | {error, fin | ended() | timeout | einval | enomem}.
recv(_Stream, Length, _Timeout) when Length > ?MAX_LENGTH ->
    {error, enomem};
recv(Stream, Length, Timeout) ->
    receive_until(Stream, Length, deadline(Timeout)).

receive_until(Stream, Length, Deadline) ->
    Result =
        case Length > ?LARGE of
            true -> barrel_p2p_nif:stream_recv_large(Stream, Length);
            false -> barrel_p2p_nif:stream_recv(Stream, Length)
        end,
    case Result of
        wait ->
            case await(Stream, readable, Deadline) of
                ok -> receive_until(Stream, Length, Deadline);
                timeout -> {error, timeout}
            end;
        _ ->
            Result
    end.

%% @doc Sets the active mode and the priority. As in `inet:setopts/2', the counts of `{active, N}' add up.
-spec setopts(stream(), [{active, active()} | {priority, 0..255}]) -> ok.
setopts(Stream, Options) ->
    lists:foreach(
        fun
            ({active, Active}) -> {ok, _} = barrel_p2p_nif:stream_active(Stream, Active);
            ({priority, Priority}) -> ok = barrel_p2p_nif:stream_priority(Stream, Priority)
        end,
        Options
    ).

%% @doc Makes the local process `Pid' the owner. Messages of the stream in the caller's mailbox are forwarded first, so
%% their order is kept. Returns `{error, not_owner}' if the caller is not the owner, and `{error, system_limit}'
%% at the process limit of the VM. The owner then stays the same.
-spec controlling_process(stream(), pid()) -> ok | {error, not_owner | system_limit}.
controlling_process(Stream, Pid) when is_pid(Pid), node(Pid) =:= node() ->
    case barrel_p2p_nif:stream_info(Stream) of
        #{owner := Owner} when Owner =/= self() ->
            {error, not_owner};
        _ ->
            change_owner(Stream, Pid)
    end.

change_owner(Stream, Owner) ->
    case barrel_p2p_stream_watcher:start(Stream, Owner) of
        {ok, Watcher} ->
            {ok, Active} = barrel_p2p_nif:stream_active(Stream, held),
            barrel_p2p_nif:stream_owner(Stream, {Owner, Watcher}, flush_events(Stream), Active);
        {error, system_limit} ->
            {error, system_limit}
    end.

set_first_owner(Stream, Owner, Events, Active) ->
    case barrel_p2p_stream_watcher:start(Stream, Owner) of
        {ok, Watcher} ->
            ok = barrel_p2p_nif:stream_owner(Stream, {Owner, Watcher}, Events, Active);
        {error, system_limit} ->
            ok = reset(Stream, ?ABORTED),
            {error, system_limit}
    end.

flush_events(Stream) ->
    receive
        {barrel_p2p_stream, Stream, Event} -> [Event | flush_events(Stream)]
    after 0 -> []
    end.

%% @doc Ends both directions. Data already sent is still delivered, unless the reader stalls for 15 minutes.
%% An orderly stop of the node waits for that for at most 10 s, and logs what it cuts.
-spec close(stream()) -> ok.
close(Stream) ->
    barrel_p2p_nif:stream_close(Stream).

%% @doc Aborts the stream immediately. Undelivered data is lost, and the other side gets `{reset, Code}'.
-spec reset(stream(), Code :: 0..16#ffffffff) -> ok.
reset(Stream, Code) ->
    barrel_p2p_nif:stream_reset(Stream, Code).

%% @doc Returns the tag, peer, owner, options and byte counters of a stream.
-spec info(stream()) -> info().
info(Stream) ->
    to_info((barrel_p2p_nif:stream_info(Stream))#{stream => Stream}).

%% @doc Returns {@link info/1} of each open stream of this node, oldest first.
-spec list() -> [info()].
list() ->
    case barrel_p2p_endpoint:handle() of
        {ok, Endpoint} ->
            [to_info(Info) || #{stream := Stream} = Info <- barrel_p2p_nif:stream_list(Endpoint), Stream =/= undefined];
        {error, closed} ->
            []
    end.

%% @doc Like {@link list/0}, for the streams between this node and `Node'.
-spec list(node()) -> [info()].
list(Node) ->
    [Info || #{node := To} = Info <- list(), To =:= Node].

%%%===================================================================
%%% Internal API
%%%===================================================================

%% @private Updates the tags that the endpoint accepts. It accepts none while this node drains.
-spec publish_tags() -> ok.
publish_tags() ->
    gen_server:call(?MODULE, publish_tags, infinity).

%% @private Called by the supervisor, which owns the table.
-spec create_table() -> ok.
create_table() ->
    ?TABLE = ets:new(?TABLE, [named_table, public, {read_concurrency, true}]),
    ok.

%% @doc Starts the server. Only the supervisor of the library calls it.
-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%%%===================================================================
%%% gen_server. The state maps the monitors of acceptors to their tags.
%%%===================================================================

%% @private
-spec init([]) -> {ok, #{reference() => tag()}}.
init([]) ->
    ok = barrel_p2p_endpoint:add_listener(?MODULE),
    gen_server:cast(self(), {endpoint, opened}),
    {ok, maps:from_list([{erlang:monitor(process, Pid), Tag} || {Tag, Pid, _} <- ets:tab2list(?TABLE)])}.

%% @private
-spec handle_call(term(), gen_server:from(), map()) -> {reply, term(), map()}.
handle_call({register, Tag, Pid, Active}, _From, State) ->
    %% A restarted acceptor may register before the 'DOWN' of its predecessor arrives.
    case [Other || {_, Other, _} <- ets:lookup(?TABLE, Tag), Other =/= Pid, is_process_alive(Other)] of
        [] ->
            true = ets:insert(?TABLE, {Tag, Pid, Active}),
            set_tag_receiver(Tag, self()),
            {reply, ok, (demonitor_tag(Tag, State))#{erlang:monitor(process, Pid) => Tag}};
        [_] ->
            {reply, {error, conflict}, State}
    end;
handle_call({unregister, Tag}, _From, State) ->
    remove_acceptor(Tag),
    {reply, ok, demonitor_tag(Tag, State)};
handle_call(publish_tags, _From, State) ->
    publish_all_tags(),
    {reply, ok, State};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

%% @private
-spec handle_cast(term(), map()) -> {noreply, map()}.
handle_cast({endpoint, opened}, State) ->
    publish_all_tags(),
    {noreply, State};
handle_cast({endpoint, _ClosedOrFailed}, State) ->
    {noreply, State};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%% @private
-spec handle_info(term(), map()) -> {noreply, map()}.
handle_info({barrel_p2p, _Endpoint, {opened, Stream, Tag, #{name := Name}}}, State) ->
    %% Safe to create the atom: the peer has proven the cluster secret.
    ok = pass_to_acceptor(Stream, Tag, binary_to_atom(Name)),
    {noreply, State};
handle_info({'DOWN', Monitor, process, _Pid, _Reason}, State) ->
    case maps:take(Monitor, State) of
        {Tag, Rest} ->
            remove_acceptor(Tag),
            {noreply, Rest};
        error ->
            {noreply, State}
    end;
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

pass_to_acceptor(Stream, Tag, Node) ->
    case ets:lookup(?TABLE, Tag) of
        [{Tag, Pid, Active}] ->
            case set_first_owner(Stream, Pid, [{opened, Tag, Node}], Active) of
                ok -> ok;
                {error, system_limit} -> log_process_limit(Tag, Node)
            end;
        [] ->
            reset(Stream, ?ABORTED)
    end.

log_process_limit(Tag, Node) ->
    barrel_p2p_log:report(warning, "a stream was reset, because this VM is at its process limit", #{
        peer => Node,
        tag => Tag,
        remedy => <<"raise the limit with the flag +P; each stream needs a process">>
    }).

demonitor_tag(Tag, State) ->
    Monitors = [Monitor || {Monitor, T} <- maps:to_list(State), T =:= Tag],
    _ = [erlang:demonitor(Monitor, [flush]) || Monitor <- Monitors],
    maps:without(Monitors, State).

%% The endpoint first, so that it already refuses a tag that is missing from the table.
remove_acceptor(Tag) ->
    _ = ets:member(?TABLE, Tag) andalso set_tag_receiver(Tag, undefined),
    true = ets:delete(?TABLE, Tag),
    ok.

publish_all_tags() ->
    lists:foreach(fun({Tag, _, _}) -> set_tag_receiver(Tag, self()) end, ets:tab2list(?TABLE)).

%% Does nothing without an endpoint. All tags are registered when one opens.
set_tag_receiver(Tag, Server) ->
    Pid =
        case barrel_p2p_lifecycle:is_draining() of
            true -> undefined;
            false -> Server
        end,
    case barrel_p2p_endpoint:handle() of
        {ok, Endpoint} -> barrel_p2p_nif:stream_tag(Endpoint, Tag, Pid);
        {error, closed} -> ok
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

active(Options) ->
    case maps:get(active, Options, true) of
        Mode when is_boolean(Mode); Mode =:= once -> Mode;
        Times when is_integer(Times), Times > 0, Times < 32768 -> Times;
        _ -> error(badarg, [Options])
    end.

is_tag(<<"barrel_p2p:", _/binary>>) -> false;
is_tag(Tag) -> is_binary(Tag) andalso Tag =/= <<>> andalso byte_size(Tag) < 256.

to_info(#{name := Name} = Info) ->
    Node =
        case Name of
            undefined -> undefined;
            _ -> binary_to_atom(Name)
        end,
    (maps:without([name, delivery], Info))#{node => Node}.

%% Waits for the signal that the NIF may be called again.
await(Stream, Signal, Deadline) ->
    receive
        {barrel_p2p, Stream, Signal} -> ok
    after remaining_ms(Deadline) ->
        ok = barrel_p2p_nif:stream_give_up(Stream),
        receive
            {barrel_p2p, Stream, Signal} -> ok
        after 0 -> timeout
        end
    end.

deadline(infinity) -> infinity;
%% `receive' waits for at most 49 days.
deadline(Ms) when is_integer(Ms) -> erlang:monotonic_time(millisecond) + min(Ms, 16#FFFFFFFF).

remaining_ms(infinity) -> infinity;
remaining_ms(Deadline) -> max(0, Deadline - erlang:monotonic_time(millisecond)).
