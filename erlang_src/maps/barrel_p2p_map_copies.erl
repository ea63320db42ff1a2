%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Writes that return when several nodes have them. The functions run in the caller.
%%%
%%% The gossip node collects confirmations for the entry that a key has when it gets the request. That is
%%% the write or a later one, unless the local replica was replaced in between. The first request follows
%%% its write at once, so the own disk and those of the replicas sync at the same time.
%%%
%%% With the option `failing_disks', a write waits only while enough other replicas are reachable, and
%%% can save. If the own disk fails, a further replica takes its place.
-module(barrel_p2p_map_copies).

%% API
-export([write/4, await_everywhere/4]).
%% API: the steps of a write, for a caller that has work between them
-export([new_wait/4, write_locally/3, await/1, cancel/1]).

-export_type([wait/0, writer/0]).

-type name() :: barrel_p2p_map:name().
-type result() :: ok | {error, barrel_p2p_map:copies_error()}.
%% Sends a call to the process of the map, and returns when the own disk has the write.
-type writer() :: fun((barrel_p2p_map_server:call()) -> result()).

-record(wait, {
    name :: name(),
    replica :: {ok, term()} | error,
    key :: binary(),
    others :: non_neg_integer(),
    failing_disks :: fun(() -> [node()]) | none,
    deadline :: barrel_p2p_time:deadline(),
    %% the request that was sent with the write; the process of the map forwards its answer
    request = none :: {Server :: pid(), Alias :: reference()} | none
}).

-opaque wait() :: #wait{}.

-define(DEFAULTS, #{copies => 1, timeout => 5000}).
%% The longest single wait in the gossip node, which does not notice that a caller has exited.
-define(MAX_WAIT_MS, 60000).
%% How often those replicas are counted. A confirmation must fit between two counts.
-define(RECHECK_MS, 3000).
%% The longest delay before a request is repeated that was refused with `busy'.
-define(BUSY_RETRY_MS, 200).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Makes a write with the deadline of the options, and waits for its copies.
-spec write(name(), barrel_p2p_map_server:write(), Writer, Options :: term()) -> result() when
    Writer :: fun((barrel_p2p_map_server:call(), barrel_p2p_time:deadline()) -> result()).
write(Name, {_Operation, Key, _} = Write, Writer, Options) ->
    case check_options(barrel_p2p_options:to_map(Options)) of
        {ok, #{timeout := Timeout} = Checked} ->
            Deadline = barrel_p2p_time:deadline(Timeout),
            Wait = new_wait(Name, Key, Checked, Deadline),
            write_and_await(Write, fun(Call) -> Writer(Call, Deadline) end, Wait);
        {error, _} = Error ->
            Error
    end.

%% @doc Returns the wait for the copies of an encoded key. It has not sent a request yet.
-spec new_wait(name(), Key :: binary(), Options, barrel_p2p_time:deadline()) -> wait() when
    Options :: #{copies := pos_integer(), _ => _}.
new_wait(Name, Key, #{copies := Copies} = Options, Deadline) ->
    #wait{
        name = Name,
        replica = barrel_p2p_map_sup:find_replica(Name),
        key = Key,
        others = Copies - 1,
        failing_disks = maps:get(failing_disks, Options, none),
        deadline = Deadline
    }.

%% @doc Makes a write and requests its copies. {@link await/1} or {@link cancel/1} must follow.
-spec write_locally(barrel_p2p_map_server:write(), writer(), wait()) -> {result(), wait()}.
write_locally(Write, Writer, #wait{name = Name} = Wait) ->
    case {needs_request(Wait), barrel_p2p_map_sup:find(Name)} of
        {true, {ok, #{pid := Server}}} when is_pid(Server) ->
            Alias = alias(),
            Result = Writer({with_request, Write, {Alias, to_request(Wait)}}),
            {Result, Wait#wait{request = {Server, Alias}}};
        _ ->
            {Writer(Write), Wait}
    end.

%% @doc Waits for the copies of a write that has succeeded.
-spec await(wait()) -> result().
await(Wait) ->
    case await_copies(Wait) of
        too_few_replicas -> ok;
        Result -> Result
    end.

%% @doc Ends a wait, and leaves no message behind.
-spec cancel(wait()) -> ok.
cancel(#wait{request = none}) ->
    ok;
cancel(#wait{request = {_Server, Alias}}) ->
    _ = unalias(Alias),
    receive
        {Alias, _Answer} -> ok
    after 0 -> ok
    end.

%% @doc Returns those of the keys whose entries are on the disks of all reachable replicas within the
%% timeout. The nodes in `Excluded' do not count.
-spec await_everywhere(name(), [barrel_p2p_map:key()], Excluded :: [node()], Timeout :: pos_integer()) ->
    [barrel_p2p_map:key()].
await_everywhere(Name, Keys, Excluded, Timeout) ->
    Map = barrel_p2p_map_sup:id(Name),
    Replicas = {nil, lists:map(fun atom_to_binary/1, Excluded)},
    Send = fun(Key, Requests) ->
        Bytes = barrel_p2p_canonical:encode(Key),
        Request = fun(Node, Id) -> barrel_p2p_nif:map_await_copies(Node, Id, Map, Bytes, Replicas, Timeout) end,
        barrel_p2p_gossip:request_write(Request, Key, Requests)
    end,
    collect_copied(lists:foldl(Send, gen_server:reqids_new(), Keys)).

%% The gossip node answers each request at its timeout.
collect_copied(Requests) ->
    case gen_server:receive_response(Requests, infinity, true) of
        {{reply, {ok, copied}}, Key, Others} -> [Key | collect_copied(Others)];
        {_NotCopied, _Key, Others} -> collect_copied(Others);
        no_request -> []
    end.

%%%===================================================================
%%% Writing
%%%===================================================================

check_options(Options) ->
    Subject = {"barrel_p2p_map:put or remove", [copies, timeout, failing_disks]},
    case barrel_p2p_options:check(Subject, fun is_option/1, Options) of
        ok -> {ok, maps:merge(?DEFAULTS, barrel_p2p_mode:relax(Options))};
        {error, _} = Error -> Error
    end.

is_option({copies, Copies}) when is_integer(Copies) -> Copies >= 1 andalso Copies < 1 bsl 32;
is_option({timeout, Ms}) when is_integer(Ms) -> Ms >= 0 andalso Ms < 1 bsl 32;
is_option({failing_disks, Fun}) -> is_function(Fun, 0);
is_option(Option) -> Option =:= {timeout, infinity}.

write_and_await(Write, Writer, Wait) ->
    case write_locally(Write, Writer, Wait) of
        {ok, Requested} ->
            await(Requested);
        {Error, Requested} ->
            ok = cancel(Requested),
            handle_failure(Error, Write, Writer, Wait)
    end.

handle_failure({error, {disk, _}} = DiskError, _Write, _Writer, #wait{failing_disks = ListFailing} = Wait) when
    ListFailing =/= none
->
    case await_copies(Wait#wait{others = Wait#wait.others + 1}) of
        ok -> ok;
        _NotCopied -> DiskError
    end;
handle_failure({error, busy}, Write, Writer, #wait{deadline = Deadline} = Wait) ->
    case pause(Deadline) of
        ok -> write_and_await(Write, Writer, Wait);
        expired -> {error, busy}
    end;
handle_failure(Error, _Write, _Writer, _Wait) ->
    Error.

%%%===================================================================
%%% Waiting
%%%===================================================================

await_copies(#wait{others = 0}) ->
    ok;
await_copies(#wait{name = Name, replica = Replica, deadline = Deadline} = Wait) ->
    Answer = fetch_answer(Wait),
    case {barrel_p2p_map_sup:find_replica(Name), Answer} of
        {error, _} ->
            {error, no_such_map};
        {Replica, copied} ->
            ok;
        {Replica, too_few_replicas} ->
            too_few_replicas;
        {Replica, not_yet} ->
            case pause(Deadline) of
                ok -> await_copies(Wait#wait{request = none});
                expired -> {error, timeout}
            end;
        {Replica, no_such_map} ->
            {error, no_such_map};
        %% the removal is older than `tombstone_ttl_ms', so no node can confirm it any more
        {Replica, no_entry} ->
            {error, timeout};
        _ ->
            {error, not_listening}
    end.

fetch_answer(#wait{request = none} = Wait) ->
    case needs_request(Wait) of
        true -> request_copies(Wait);
        false -> too_few_replicas
    end;
fetch_answer(#wait{request = {Server, Alias}, deadline = Deadline} = Wait) ->
    Monitor = monitor(process, Server),
    Result =
        receive
            {Alias, Answer} -> Answer;
            {'DOWN', Monitor, process, _, _} -> {error, closed}
        after barrel_p2p_time:time_left(Deadline) -> {ok, timeout}
        end,
    true = demonitor(Monitor, [flush]),
    ok = cancel(Wait),
    case Result of
        {ok, Final} when Final =:= copied; Final =:= too_few_replicas -> Final;
        {ok, timeout} -> not_yet;
        %% the request was not sent, or the write was repeated after it
        _ -> fetch_answer(Wait#wait{request = none})
    end.

request_copies(#wait{deadline = Deadline} = Wait) ->
    Requests = barrel_p2p_gossip:request_write(to_request(Wait), copies, gen_server:reqids_new()),
    case gen_server:receive_response(Requests, barrel_p2p_time:time_left(Deadline), true) of
        {{reply, {_, Reason}}, _, _} when Reason =:= busy; Reason =:= timeout -> not_yet;
        {{reply, {ok, Answer}}, _, _} -> Answer;
        timeout -> not_yet;
        _ -> closed
    end.

needs_request(#wait{others = 0}) -> false;
needs_request(#wait{failing_disks = none}) -> true;
needs_request(#wait{}) -> barrel_p2p_directory:size() > 0.

to_request(#wait{failing_disks = none} = Wait) ->
    to_request(nil, ?MAX_WAIT_MS, Wait);
to_request(#wait{failing_disks = ListFailing} = Wait) ->
    to_request(lists:map(fun atom_to_binary/1, ListFailing()), ?RECHECK_MS, Wait).

to_request(Excluded, MaxMs, #wait{name = Name, key = Key, others = Others, deadline = Deadline}) ->
    Map = barrel_p2p_map_sup:id(Name),
    fun(Node, Id) ->
        Ms = min(barrel_p2p_time:time_left(Deadline), MaxMs),
        barrel_p2p_nif:map_await_copies(Node, Id, Map, Key, {Others, Excluded}, Ms)
    end.

%% The delay differs between callers, so that they do not return together.
pause(Deadline) ->
    Ms = 1 + erlang:phash2(make_ref(), ?BUSY_RETRY_MS),
    timer:sleep(min(Ms, barrel_p2p_time:time_left(Deadline))),
    case barrel_p2p_time:time_left(Deadline) of
        0 -> expired;
        _ -> ok
    end.
