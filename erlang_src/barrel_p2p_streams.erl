%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Byte streams between processes of two nodes, beside the distribution.
%%%
%%% A stream has a tag that says what it is for. A process accepts the streams of a tag,
%%% another one opens them. They run over the authenticated link between the two
%%% nodes, need no distribution channel, and keep the link alive. A slow reader
%%% stops its writer and nobody else.
%%%
%%% The conventions are those of `gen_tcp'. A stream has an owner, and ends with it. What
%%% arrives is sent to the owner as the active mode says (`true' unless
%%% asked otherwise), or taken with {@link recv/3} in passive mode:
%%%
%%% <pre>
%%% {barrel_p2p_stream, Stream, {opened, Tag, Node}}   to an acceptor, which owns it from now on
%%% {barrel_p2p_stream, Stream, {data, Binary}}
%%% {barrel_p2p_stream, Stream, fin}                   the other side sends no more
%%% {barrel_p2p_stream, Stream, passive}               the last message of `{active, N}' was sent
%%% {barrel_p2p_stream, Stream, {reset, Code}}         the end: the other side called reset/2
%%% {barrel_p2p_stream, Stream, {closed, Reason}}      the end: `normal', or what cut the stream off
%%% </pre>
%%%
%%% Each side ends its own direction, with `fin' as the third argument of {@link send/3}. Who
%%% calls {@link close/1}, or dies, ends both, and what it had sent still arrives. Who closes
%%% a stream itself is told nothing more.
%%%
%%% The process of this module knows who accepts which tag, and hands new streams on. No data
%%% passes through it.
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
%% For barrel_p2p_endpoint, barrel_p2p_drain and barrel_p2p_sup
-export([start_link/0, opened/0, tell_tags/0, create_table/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-export_type([stream/0, tag/0, info/0]).

-type stream() :: barrel_p2p_nif:pipe().
%% 1 to 255 bytes; those that begin with `barrel_p2p:' are not for applications
-type tag() :: binary().
-type active() :: barrel_p2p_nif:active().
-type info() :: #{
    stream := stream(),
    tag := tag(),
    node := node() | undefined,
    owner := pid(),
    %% this side opened it
    opened_here := boolean(),
    active := active(),
    priority := 0..255,
    sent_bytes := non_neg_integer(),
    received_bytes := non_neg_integer(),
    %% bytes that wait to be sent, and to be taken
    queued := non_neg_integer(),
    waiting := non_neg_integer()
}.
-type gone() :: closed | {reset, Code :: non_neg_integer()}.

%% Rows {Tag, Pid, Active}. Owned by the supervisor, so that a crash here loses no acceptor.
-define(TABLE, barrel_p2p_acceptors).
-define(OPEN_MS, 10000).
%% As gen_tcp has it.
-define(MAX_LENGTH, 16#4000000).
%% More than this is copied on a dirty scheduler.
-define(LARGE, 1048576).

%%%===================================================================
%%% Acceptors
%%%===================================================================

%% @doc Like {@link register_acceptor/3}; the streams are active.
-spec register_acceptor(tag(), pid()) -> ok | {error, conflict | bad_tag}.
register_acceptor(Tag, Pid) ->
    register_acceptor(Tag, Pid, #{}).

%% @doc From now on the process owns each stream that a member opens with this tag, in the
%% active mode of the options. Its death ends the registration. `conflict': another one has the tag.
-spec register_acceptor(tag(), pid(), #{active => active()}) -> ok | {error, conflict | bad_tag}.
register_acceptor(Tag, Pid, Options) when is_pid(Pid), node(Pid) =:= node() ->
    Active = active(Options),
    case is_tag(Tag) of
        true -> gen_server:call(?MODULE, {register, Tag, Pid, Active}, infinity);
        false -> {error, bad_tag}
    end.

%% @doc Streams with this tag are refused from now on; those that are open stay.
-spec unregister_acceptor(tag()) -> ok.
unregister_acceptor(Tag) when is_binary(Tag) ->
    gen_server:call(?MODULE, {unregister, Tag}, infinity).

-spec list_acceptors() -> [{tag(), pid()}].
list_acceptors() ->
    lists:sort([{Tag, Pid} || {Tag, Pid, _} <- ets:tab2list(?TABLE)]).

%%%===================================================================
%%% Streams
%%%===================================================================

%% @doc Like {@link open/3} with priority 0, active, and 10 seconds.
-spec open(tag(), node()) -> {ok, stream()} | {error, Reason :: term()}.
open(Tag, Node) ->
    open(Tag, Node, #{}).

%% @doc Opens a stream to a member, which the caller owns. Of two streams the one with the
%% higher priority sends first. `no_acceptor': nobody there accepts this tag;
%% `{connect, _}': the node was not reached; `{auth, _}': one refused the other; `draining': this node is about to stop
%% ({@link barrel_p2p:drain/1}). Other nodes hear `no_acceptor' from a node that drains.
-spec open(tag(), node(), #{priority => 0..255, timeout => pos_integer(), active => active()}) ->
    {ok, stream()} | {error, no_acceptor | timeout | bad_tag | draining | {connect, term()} | {auth, term()} | term()}.
open(Tag, Node, Options) when is_atom(Node), is_map(Options) ->
    case {is_tag(Tag), barrel_p2p_endpoint:handle()} of
        {false, _} -> {error, bad_tag};
        {true, {error, closed}} -> {error, {connect, no_endpoint}};
        {true, {ok, _}} when Node =:= node() -> {error, {connect, self}};
        {true, {ok, Endpoint}} ->
            case {barrel_p2p_dist:is_node_name(Node), barrel_p2p_drain:is_draining()} of
                {true, false} -> open(Endpoint, Tag, Node, Options);
                {true, true} -> {error, draining};
                {false, _} -> {error, {connect, bad_name}}
            end
    end.

open(Endpoint, Tag, Node, Options) ->
    %% before there is a stream that nobody would close
    Active = active(Options),
    Priority = maps:get(priority, Options, 0),
    Timeout = maps:get(timeout, Options, ?OPEN_MS),
    IsValid = is_integer(Priority) andalso Priority >= 0 andalso Priority < 256 andalso is_integer(Timeout) andalso Timeout > 0,
    _ = IsValid orelse error(badarg, [Tag, Node, Options]),
    Deadline = deadline(Timeout),
    Open = fun(Dial) -> barrel_p2p_nif:stream_open(Endpoint, atom_to_binary(Node), Tag, Dial) end,
    case barrel_p2p_dial:open(Node, Open, fun() -> max(1, left(Deadline)) end) of
        {ok, Stream, _Peer} ->
            ok = barrel_p2p_nif:stream_priority(Stream, Priority),
            {ok, _} = barrel_p2p_nif:stream_active(Stream, Active),
            {ok, Stream};
        {error, no_secret} ->
            {error, {auth, no_secret}};
        {error, {no_address, _} = Reason} ->
            {error, {connect, Reason}};
        {error, _} = Error ->
            Error
    end.

%% @doc Sends, and waits while too much waits to be sent.
-spec send(stream(), iodata()) -> ok | {error, gone()}.
send(Stream, Data) ->
    send(Stream, erlang:iolist_to_iovec(Data), false, infinity).

%% @doc Sends and ends this direction, or waits so many milliseconds at most. After
%% `timeout' nothing of it was sent.
-spec send(stream(), iodata(), fin | timeout()) -> ok | {error, gone() | timeout}.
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
        Done ->
            Done
    end.

%% @doc Like {@link recv/3} without a limit of time.
-spec recv(stream(), Length :: non_neg_integer()) -> {ok, binary()} | {error, fin | gone() | einval | enomem}.
recv(Stream, Length) ->
    recv(Stream, Length, infinity).

%% @doc Takes exactly so many bytes, or with 0 what is there. After `fin' the other side sends no
%% more; bytes that are fewer than asked for are still there for a shorter length, as they
%% are after `timeout'. `einval': the stream is active; `enomem': more than 64 MiB at once.
-spec recv(stream(), Length :: non_neg_integer(), timeout()) ->
    {ok, binary()} | {error, fin | gone() | timeout | einval | enomem}.
recv(_Stream, Length, _Timeout) when Length > ?MAX_LENGTH ->
    {error, enomem};
recv(Stream, Length, Timeout) ->
    receive_until(Stream, Length, deadline(Timeout)).

receive_until(Stream, Length, Deadline) ->
    Taken =
        case Length > ?LARGE of
            true -> barrel_p2p_nif:stream_recv_large(Stream, Length);
            false -> barrel_p2p_nif:stream_recv(Stream, Length)
        end,
    case Taken of
        wait ->
            case await(Stream, readable, Deadline) of
                ok -> receive_until(Stream, Length, Deadline);
                timeout -> {error, timeout}
            end;
        _ ->
            Taken
    end.

%% @doc Sets the active mode (as `inet:setopts/2' does, so counts add up) and the priority.
-spec setopts(stream(), [{active, active()} | {priority, 0..255}]) -> ok.
setopts(Stream, Options) ->
    lists:foreach(
        fun
            ({active, Active}) -> {ok, _} = barrel_p2p_nif:stream_active(Stream, Active);
            ({priority, Priority}) -> ok = barrel_p2p_nif:stream_priority(Stream, Priority)
        end,
        Options
    ).

%% @doc Makes another process the owner. What the caller has of the stream in its mailbox goes
%% to the new one first, so the order is kept. Only the owner may call it.
-spec controlling_process(stream(), pid()) -> ok | {error, not_owner}.
controlling_process(Stream, Pid) when is_pid(Pid), node(Pid) =:= node() ->
    case barrel_p2p_nif:stream_info(Stream) of
        #{owner := Owner} when Owner =/= self() ->
            {error, not_owner};
        _ ->
            {ok, Active} = barrel_p2p_nif:stream_active(Stream, held),
            barrel_p2p_nif:stream_owner(Stream, Pid, events(Stream), Active)
    end.

events(Stream) ->
    receive
        {barrel_p2p_stream, Stream, Event} -> [Event | events(Stream)]
    after 0 -> []
    end.

%% @doc Ends both directions. What was sent still arrives, unless the reader stands still for 15 minutes.
-spec close(stream()) -> ok.
close(Stream) ->
    barrel_p2p_nif:stream_close(Stream).

%% @doc Ends the stream at once: what was sent and has not arrived is lost, and the other side is told the code.
-spec reset(stream(), Code :: 0..16#ffffffff) -> ok.
reset(Stream, Code) ->
    barrel_p2p_nif:stream_reset(Stream, Code).

-spec info(stream()) -> info().
info(Stream) ->
    shown((barrel_p2p_nif:stream_info(Stream))#{stream => Stream}).

%% @doc The open streams of this node, oldest first.
-spec list() -> [info()].
list() ->
    case barrel_p2p_endpoint:handle() of
        {ok, Endpoint} -> [shown(Info) || #{stream := Stream} = Info <- barrel_p2p_nif:stream_list(Endpoint), Stream =/= undefined];
        {error, closed} -> []
    end.

%% @doc Those to one node.
-spec list(node()) -> [info()].
list(Node) ->
    [Info || #{node := To} = Info <- list(), To =:= Node].

%%%===================================================================
%%% For others of the library
%%%===================================================================

%% @private An endpoint has opened: it is to know the tags. Waits for nobody.
-spec opened() -> ok.
opened() ->
    gen_server:cast(?MODULE, opened).

%% @private Tells the endpoint which tags are accepted: none while this node drains.
-spec tell_tags() -> ok.
tell_tags() ->
    gen_server:call(?MODULE, tell_tags, infinity).

%% @private Called by the supervisor, which owns the table.
-spec create_table() -> ok.
create_table() ->
    ?TABLE = ets:new(?TABLE, [named_table, public, {read_concurrency, true}]),
    ok.

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%%%===================================================================
%%% gen_server: the state is who is watched, #{Monitor => Tag}
%%%===================================================================

-spec init([]) -> {ok, #{reference() => tag()}}.
init([]) ->
    opened(),
    {ok, maps:from_list([{erlang:monitor(process, Pid), Tag} || {Tag, Pid, _} <- ets:tab2list(?TABLE)])}.

-spec handle_call(term(), gen_server:from(), map()) -> {reply, term(), map()}.
handle_call({register, Tag, Pid, Active}, _From, State) ->
    %% Of one that is dead the DOWN is on the way: whoever restarted it was faster.
    case [Other || {_, Other, _} <- ets:lookup(?TABLE, Tag), Other =/= Pid, is_process_alive(Other)] of
        [] ->
            true = ets:insert(?TABLE, {Tag, Pid, Active}),
            tell(Tag, self()),
            {reply, ok, (unwatched(Tag, State))#{erlang:monitor(process, Pid) => Tag}};
        [_] ->
            {reply, {error, conflict}, State}
    end;
handle_call({unregister, Tag}, _From, State) ->
    forget(Tag),
    {reply, ok, unwatched(Tag, State)};
handle_call(tell_tags, _From, State) ->
    tell_all(),
    {reply, ok, State};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), map()) -> {noreply, map()}.
handle_cast(opened, State) ->
    tell_all(),
    {noreply, State};
handle_cast(_Message, State) ->
    {noreply, State}.

-spec handle_info(term(), map()) -> {noreply, map()}.
handle_info({barrel_p2p, _Endpoint, {opened, Stream, Tag, #{name := Name}}}, State) ->
    _ =
        case ets:lookup(?TABLE, Tag) of
            [{Tag, Pid, Active}] ->
                %% The peer has proven the cluster secret, so the atom is one of a member.
                Opened = {opened, Tag, binary_to_atom(Name)},
                barrel_p2p_nif:stream_owner(Stream, Pid, [Opened], Active);
            [] ->
                barrel_p2p_nif:stream_close(Stream)
        end,
    {noreply, State};
handle_info({'DOWN', Monitor, process, _Pid, _Reason}, State) ->
    case maps:take(Monitor, State) of
        {Tag, Rest} ->
            forget(Tag),
            {noreply, Rest};
        error ->
            {noreply, State}
    end;
handle_info(_Message, State) ->
    {noreply, State}.

unwatched(Tag, State) ->
    Monitors = [Monitor || {Monitor, T} <- maps:to_list(State), T =:= Tag],
    _ = [erlang:demonitor(Monitor, [flush]) || Monitor <- Monitors],
    maps:without(Monitors, State).

%% Whoever finds it gone in the table finds no acceptor either.
forget(Tag) ->
    _ = ets:member(?TABLE, Tag) andalso tell(Tag, undefined),
    true = ets:delete(?TABLE, Tag),
    ok.

tell_all() ->
    lists:foreach(fun({Tag, _, _}) -> tell(Tag, self()) end, ets:tab2list(?TABLE)).

%% An endpoint that opens later is told all of them.
tell(Tag, Server) ->
    Pid =
        case barrel_p2p_drain:is_draining() of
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

shown(#{name := Name} = Info) ->
    Node =
        case Name of
            undefined -> undefined;
            _ -> binary_to_atom(Name)
        end,
    (maps:remove(name, Info))#{node => Node}.

%% Waits to be told that asking again is worth it.
await(Stream, Signal, Deadline) ->
    receive
        {barrel_p2p, Stream, Signal} -> ok
    after left(Deadline) ->
        ok = barrel_p2p_nif:stream_give_up(Stream),
        receive
            {barrel_p2p, Stream, Signal} -> ok
        after 0 -> timeout
        end
    end.

deadline(infinity) -> infinity;
deadline(Ms) -> erlang:monotonic_time(millisecond) + Ms.

left(infinity) -> infinity;
left(Deadline) -> max(0, Deadline - erlang:monotonic_time(millisecond)).
