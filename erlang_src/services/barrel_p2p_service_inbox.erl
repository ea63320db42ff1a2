%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Receives the announcements of services, and lets a lookup wait for those that have arrived.
%%%
%%% An announcement precedes the next message of the process that registered a name. But the
%%% receiver of that message can run before the dispatcher has written the name. So this process
%%% marks each name that it passes on, and a lookup of a marked name waits for the dispatcher. A
%%% lookup that finds nothing also waits until this process has read its mailbox.
%%%
%%% This process never blocks, so a busy dispatcher delays only the lookups of marked names. It also
%%% answers the questions of other nodes about the registrations of this node.
-module(barrel_p2p_service_inbox).
-behaviour(gen_server).

%% API
-export([start_link/0, read/2, await_name/1, flush/0, ask/2, unmark/1]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-export_type([marks/0]).

-type name() :: barrel_p2p_services:name().
-opaque marks() :: [{name(), reference()}].

-define(MARKS, ?MODULE).
-define(DISPATCHER, barrel_p2p_gossip).
%% The dispatcher needs less for a batch of events. After this time a lookup reads what there is.
-define(WAIT_MS, 1000).
%% Limits the time for which the announcements of one node delay a lookup.
-define(MAX_BATCH, 100).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Calls a function that reads a name from the tables, when they have its announcements.
-spec read(fun((name()) -> [Found]), name()) -> [Found].
read(Read, Name) ->
    ok = await_marked(Name),
    case Read(Name) of
        [] -> read_absent(Read, Name);
        Found -> Found
    end.

read_absent(Read, Name) ->
    ok = await_name(Name),
    %% cheaper than a second miss
    case barrel_p2p_services:has_row(Name) of
        true -> Read(Name);
        false -> []
    end.

%% @doc Returns when the tables have the announcements of a name that have arrived.
-spec await_name(name()) -> ok.
await_name(Name) ->
    ok = await_mailbox(),
    await_marked(Name).

%% @doc Returns when the tables have all announcements that have arrived.
-spec flush() -> ok.
flush() ->
    ok = await_mailbox(),
    case barrel_p2p_ets:size(?MARKS) of
        0 -> ok;
        _ -> await(whereis(?DISPATCHER))
    end.

%% @doc Asks a node which of its registrations have ended. The answer is an announcement.
-spec ask(node(), barrel_p2p_service_announced:question()) -> ok.
ask(Node, Question) ->
    barrel_p2p_announcer:send_to(?MODULE, Node, {which_ended, self(), Question}).

%% @doc Reports that the dispatcher has applied an announcement.
-spec unmark(marks()) -> ok.
unmark(Marks) ->
    lists:foreach(fun({Name, Mark}) -> barrel_p2p_rows:remove(?MARKS, Name, Mark) end, Marks).

await_marked(Name) ->
    case barrel_p2p_ets:member(?MARKS, Name) of
        false -> ok;
        true -> await(whereis(?DISPATCHER))
    end.

await_mailbox() ->
    Inbox = whereis(?MODULE),
    case is_pid(Inbox) andalso process_info(Inbox, [status, message_queue_len]) of
        [{status, waiting}, {message_queue_len, 0}] -> ok;
        [_, _] -> await(Inbox);
        _NotRunning -> ok
    end.

%% Any reply shows that the server has handled its earlier messages. A log handler may look up a
%% name in that server itself.
await(Server) when Server =:= undefined; Server =:= self() ->
    ok;
await(Server) ->
    _ = gen_server:receive_response(gen_server:send_request(Server, read), ?WAIT_MS),
    ok.

%%%===================================================================
%%% gen_server
%%%===================================================================

%% The mailbox stays on the heap. Otherwise the call of a lookup could overtake an announcement.
-spec init([]) -> {ok, []}.
init([]) ->
    _ = process_flag(message_queue_data, on_heap),
    ?MARKS = ets:new(?MARKS, [named_table, public, {read_concurrency, true}]),
    {ok, []}.

-spec handle_call(term(), gen_server:from(), []) -> {reply, ok | {error, unknown_call}, []}.
handle_call(read, _From, State) ->
    {reply, ok, State};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), []) -> {noreply, []}.
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), []) -> {noreply, []}.
handle_info({announce, Server, First}, State) when is_pid(Server), length(First) >= 0 ->
    Changes = First ++ receive_further(Server, ?MAX_BATCH),
    Marks = lists:flatmap(fun new_marks/1, Changes),
    true = ets:insert(?MARKS, Marks),
    ok = gen_server:cast(?DISPATCHER, {announced_services, node(Server), Changes, Marks}),
    {noreply, State};
handle_info({which_ended, Server, Question}, State) when is_pid(Server), length(Question) >= 0 ->
    Ended = lists:flatmap(fun find_end/1, Question),
    ok = barrel_p2p_announcer:send_to(?MODULE, node(Server), {announce, self(), Ended}),
    {noreply, State};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%%%===================================================================
%%% Internal
%%%===================================================================

%% The announcements of a burst that have arrived share one message to the dispatcher.
receive_further(_Server, 0) ->
    [];
receive_further(Server, Left) ->
    receive
        {announce, Server, Changes} when length(Changes) >= 0 ->
            Changes ++ receive_further(Server, Left - 1)
    after 0 ->
        []
    end.

new_marks(Change) when is_binary(element(2, Change)) ->
    case barrel_p2p_term:decode_quietly(element(2, Change)) of
        {ok, Name} -> [{Name, make_ref()}];
        error -> []
    end;
new_marks(_OfLaterRelease) ->
    [].

find_end({Key, Stamp}) when is_binary(Key) ->
    case {has_registration(Key, Stamp), barrel_p2p_lifecycle:is_draining()} of
        {false, _} -> [{ended, Key, Stamp, unregistered}];
        {true, true} -> [{ended, Key, Stamp, withdrawn}];
        {true, false} -> []
    end;
find_end(_Malformed) ->
    [].

has_registration(Key, Stamp) ->
    case barrel_p2p_term:decode_quietly(Key) of
        {ok, Name} -> barrel_p2p_services:find_stamp(Name, node()) =:= {ok, Stamp};
        error -> false
    end.
