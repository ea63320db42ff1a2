%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The write queue: passes the services, internal entries and internal broadcasts of this node to the gossip node.
%%% Runs in {@link barrel_p2p_entries}.
%%%
%%% One batch is in flight at a time, and the requests that are queued meanwhile form the next one. So a single request
%%% never waits for others. Services and memberships queue apart from the rest, because a million of them must not delay
%%% a change of leader. {@link barrel_p2p_write_credit} says which requests are answered before they are done.
%%%
%%% The writer holds the internal entries that should exist. Such a key is written with the value that it has when its
%%% turn comes, so a repeated write is harmless. Values are encoded for each write, because the encoding of a local pid
%%% changes with the name of the node. {@link barrel_p2p_registry} holds the services.
-module(barrel_p2p_entries_writer).

%% API
-export([new/2, put/4, replace/3, remove/3, write_services/3, broadcast/3, flush/3]).
-export([write_all/1, set_withdrawn/3, handle_info/2, stats/1]).

-export_type([writer/0, waiter/0, service_write/0]).

-type space() :: barrel_p2p_entries:space().
-type id() :: barrel_p2p_entries:id().
-type caller() :: {pid(), Tag :: term()}.
%% What follows a write: a message to the caller, the return of the credit with which it was accepted, or nothing.
-type waiter() :: caller() | barrel_p2p_write_credit:cost() | none.
-type service_write() :: {Key :: binary(), Value :: binary() | undefined}.
-type request() ::
    {write, space(), id()}
    | {service, service_write(), waiter()}
    | {broadcast, Body :: binary(), gen_server:from() | barrel_p2p_write_credit:cost()}.
%% The other items are handled when the requests before them are done.
-type item() :: request() | {confirm, space(), [id()], caller() | barrel_p2p_write_credit:cost()} | {reply, gen_server:from()}.

-record(writer, {
    entries = #{} :: #{space() => #{id() => term()}},
    names = queue:new() :: queue:queue(item()),
    others = queue:new() :: queue:queue(item()),
    %% the batch in flight, labelled with its items of each queue
    requests :: gen_server:request_id_collection(),
    credit :: barrel_p2p_write_credit:credit(),
    %% the timer that runs while a burst is collected, or the gossip node is too busy for a batch
    pause :: reference() | undefined,
    %% the keys whose last write was refused, and the timer that retries them
    unpublished = #{} :: #{{space(), id()} | (ServiceKey :: binary()) => request()},
    retry :: reference() | due | undefined,
    refused = 0 :: non_neg_integer(),
    %% a refusal has been logged
    logged = false :: boolean(),
    %% this node is draining: memberships are written under their withdrawn ids
    withdrawn :: boolean()
}).

-opaque writer() :: #writer{}.

%% What a batch takes from each queue. It is small enough to be copied by a NIF on a normal scheduler.
-define(BATCH_WRITES, 512).
-define(BATCH_BYTES, 262144).
%% Retry delay when the gossip thread's queue is full. It handles thousands of requests in that time.
-define(BUSY_RETRY_MS, 10).
%% The gossip node broadcasts its changes only once in this time.
-define(COLLECT_MS, 1).
%% How often entries are retried for which the registry had no room.
-define(FULL_RETRY_MS, 5000).
-define(TAGS, barrel_p2p_entries:space(tags, <<>>)).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns a writer without entries.
-spec new(Withdrawn :: boolean(), barrel_p2p_write_credit:credit()) -> writer().
new(Withdrawn, Credit) ->
    ok = barrel_p2p_dist_drain:need_channels(groups, false),
    #writer{requests = gen_server:reqids_new(), credit = Credit, withdrawn = Withdrawn}.

%% @doc Adds entries. A caller is answered as {@link barrel_p2p_entries:put/3} describes. Without a caller, entries
%% that do not fit the registry are retried.
-spec put(space(), [{id(), term()}], waiter(), writer()) -> writer().
put(Space, Added, Waiter, #writer{entries = Entries, withdrawn = Withdrawn} = Writer) ->
    Merged = lists:foldl(fun({Id, Term}, Own) -> Own#{Id => Term} end, maps:get(Space, Entries, #{}), Added),
    Ids = [Id || {Id, _} <- Added],
    Items = writes(Space, Ids, Withdrawn) ++ [{confirm, Space, Ids, Waiter} || Waiter =/= none],
    send_batch(enqueue(queue_of(Space), Items, set_entries(Space, Merged, Writer))).

%% @doc Makes these the entries of a space. Other nodes see no removal of an entry that stays.
-spec replace(space(), [{id(), term()}], writer()) -> writer().
replace(Space, Own, #writer{entries = Entries} = Writer) ->
    Others = maps:without([Id || {Id, _} <- Own], maps:get(Space, Entries, #{})),
    put(Space, Own, none, remove(Space, lists:sort(maps:keys(Others)), Writer)).

%% @doc Removes some or all entries of a space.
-spec remove(space(), [id()] | all, writer()) -> writer().
remove(Space, all, #writer{entries = Entries} = Writer) ->
    remove(Space, lists:sort(maps:keys(maps:get(Space, Entries, #{}))), Writer);
remove(Space, Ids, #writer{entries = Entries, withdrawn = Withdrawn} = Writer) ->
    Removed = set_entries(Space, maps:without(Ids, maps:get(Space, Entries, #{})), Writer),
    send_batch(enqueue(queue_of(Space), writes(Space, Ids, Withdrawn), Removed)).

set_entries(Space, Own, #writer{entries = Old} = Writer) ->
    New =
        case map_size(Own) of
            0 -> maps:remove(Space, Old);
            _ -> Old#{Space => Own}
        end,
    %% a publisher may have no channel to this node when it drains
    _ = map_size(New) =:= map_size(Old) orelse
        barrel_p2p_dist_drain:need_channels(groups, lists:any(fun barrel_p2p_entries:is_of_groups/1, maps:keys(New))),
    Writer#writer{entries = New}.

%% @doc Writes services. The waiter applies to each of them.
-spec write_services([service_write()], waiter(), writer()) -> writer().
write_services(Writes, Waiter, Writer) ->
    send_batch(enqueue(names, [{service, Write, Waiter} || Write <- Writes], Writer)).

%% @doc Sends an internal broadcast, for a caller that waits or with credit.
-spec broadcast(Body :: binary(), gen_server:from() | barrel_p2p_write_credit:cost(), writer()) -> writer().
broadcast(Body, Waiter, Writer) ->
    send_batch(enqueue(others, [{broadcast, Body, Waiter}], Writer)).

%% @doc Replies `ok' when the requests that are now in one of the queues are done.
-spec flush(names | others, gen_server:from(), writer()) -> writer().
flush(Queue, From, Writer) ->
    send_batch(enqueue(Queue, [{reply, From}], Writer)).

%% @doc Writes all internal entries again, for a new gossip node. Queued services become removals: they may be of an
%% earlier registry process or name of this node, and the registry writes the current ones next.
-spec write_all(writer()) -> writer().
write_all(#writer{names = Names, unpublished = Unpublished, withdrawn = Withdrawn} = Writer) ->
    Cancel = fun
        ({service, {Key, _}, Waiter}) -> ok = notify(Waiter, {error, not_listening}, Writer), {true, {service, {Key, undefined}, none}};
        (_Item) -> true
    end,
    Entries = maps:filter(fun(Key, _) -> is_tuple(Key) end, Unpublished),
    send_batch(enqueue_all(Withdrawn, Writer#writer{names = queue:filtermap(Cancel, Names), unpublished = Entries})).

%% @doc Withdraws the memberships, or shows them again. `From' gets `ok' when that is written.
-spec set_withdrawn(boolean(), gen_server:from(), writer()) -> writer().
set_withdrawn(Withdrawn, From, Writer) ->
    Withdrawal =
        case Withdrawn of
            true -> true;
            false -> ending
        end,
    flush(names, From, enqueue_all(Withdrawal, Writer#writer{withdrawn = Withdrawn})).

%% @doc Handles the replies of the gossip process and the writer's timers. Ignores other messages.
-spec handle_info(term(), writer()) -> writer().
handle_info({timeout, Timer, pause}, #writer{pause = Timer} = Writer) ->
    send_batch(Writer#writer{pause = undefined});
handle_info({timeout, Timer, retry}, #writer{retry = Timer} = Writer) ->
    send_batch(Writer#writer{retry = due});
handle_info(Message, #writer{requests = Requests} = Writer) ->
    case gen_server:check_response(Message, Requests, true) of
        {Response, Batch, Rest} -> send_batch(handle_response(Response, Batch, Writer#writer{requests = Rest}));
        _ -> Writer
    end.

%% @doc Returns the counts that {@link barrel_p2p_entries:stats/0} describes.
-spec stats(writer()) -> #{own | unpublished | refused => non_neg_integer()}.
stats(#writer{entries = Entries, unpublished = Unpublished, refused = Refused}) ->
    Memberships = lists:sum([map_size(Own) || {Space, Own} <- maps:to_list(Entries), barrel_p2p_entries:is_of_groups(Space)]),
    #{own => Memberships, unpublished => map_size(maps:remove({?TAGS, 0}, Unpublished)), refused => Refused}.

%%%===================================================================
%%% Sending
%%%===================================================================

enqueue_all(Withdrawal, #writer{entries = Entries} = Writer) ->
    maps:fold(fun(Space, Own, W) -> enqueue(queue_of(Space), writes(Space, lists:sort(maps:keys(Own)), Withdrawal), W) end, Writer, Entries).

queue_of(Space) ->
    case barrel_p2p_entries:is_of_groups(Space) of
        true -> names;
        false -> others
    end.

%% A membership gets its new key before it loses the other one, so that publishers always know it.
writes(Space, Ids, Withdrawal) ->
    case barrel_p2p_entries:is_of_groups(Space) andalso Withdrawal of
        false -> [{write, Space, Id} || Id <- Ids];
        true -> [{write, Space, Each} || Id <- Ids, Each <- [barrel_p2p_entries:to_withdrawn(Id), Id]];
        ending -> [{write, Space, Each} || Id <- Ids, Each <- [Id, barrel_p2p_entries:to_withdrawn(Id)]]
    end.

enqueue(names, Items, #writer{names = Queue} = Writer) -> Writer#writer{names = lists:foldl(fun queue:in/2, Queue, Items)};
enqueue(others, Items, #writer{others = Queue} = Writer) -> Writer#writer{others = lists:foldl(fun queue:in/2, Queue, Items)}.

put_back(Items, Queue) ->
    lists:foldr(fun queue:in_r/2, Queue, Items).

send_batch(#writer{requests = Requests, pause = Pause} = Writer) ->
    case Pause =:= undefined andalso gen_server:reqids_size(Requests) =:= 0 of
        true -> send_next(Writer);
        false -> Writer
    end.

%% A refused service goes first, because the queue may have a newer value.
send_next(#writer{retry = due, unpublished = Unpublished, names = Names} = Writer) ->
    send_next(Writer#writer{retry = undefined, names = put_back(lists:sort(maps:values(Unpublished)), Names)});
send_next(#writer{requests = Requests, others = Others, names = Names} = Writer) ->
    case {take_batch(Others, ?BATCH_WRITES, ?BATCH_BYTES, Writer, [], []), take_batch(Names, ?BATCH_WRITES, ?BATCH_BYTES, Writer, [], [])} of
        {{[], _, _}, {[], _, _}} ->
            Writer;
        {{OtherItems, OtherRequests, OtherRest}, {NameItems, NameRequests, NameRest}} ->
            Batch = OtherRequests ++ NameRequests,
            Apply = fun(Handle, Id) -> barrel_p2p_nif:gossip_apply(Handle, Id, Batch) end,
            Sent = barrel_p2p_gossip:request_write(Apply, {OtherItems, NameItems}, Requests),
            Writer#writer{others = OtherRest, names = NameRest, requests = Sent}
    end.

take_batch(Queue, Count, Bytes, Writer, Items, Requests) ->
    case queue:out(Queue) of
        {{value, Item}, Rest} when element(1, Item) =:= confirm; element(1, Item) =:= reply ->
            take_batch(Rest, Count, Bytes, Writer, [Item | Items], Requests);
        {{value, Item}, Rest} when Count > 0, Bytes > 0 ->
            {First, Second} = Request = encode(Item, Writer),
            take_batch(Rest, Count - 1, Bytes - bytes(First) - bytes(Second), Writer, [Item | Items], [Request | Requests]);
        _ ->
            {lists:reverse(Items), lists:reverse(Requests), Queue}
    end.

bytes(Atom) when is_atom(Atom) -> 0;
bytes(Binary) -> byte_size(Binary).

encode({write, Space, Id}, Writer) -> {key(Space, Id), value(Space, Id, Writer)};
encode({service, Write, _Waiter}, _Writer) -> Write;
encode({broadcast, Body, Cost}, _Writer) when is_integer(Cost) -> {accepted, Body};
encode({broadcast, Body, _From}, _Writer) -> {broadcast, Body}.

key(Space, Id) ->
    case barrel_p2p_entries:from_withdrawn(Id) of
        {ok, Number} -> <<Space/binary, 1, Number:64>>;
        error -> <<Space/binary, Id:64>>
    end.

value(Space, Id, #writer{entries = Entries, withdrawn = Withdrawn}) ->
    %% Draining leaders and owners stay visible, because their successors wait for them.
    IsWithdrawn = Withdrawn andalso barrel_p2p_entries:is_of_groups(Space),
    case {barrel_p2p_entries:from_withdrawn(Id), maps:get(Space, Entries, #{})} of
        {error, #{Id := Term}} when not IsWithdrawn -> barrel_p2p_term:encode(Term);
        {{ok, Number}, Own} when IsWithdrawn, is_map_key(Number, Own) -> barrel_p2p_term:encode(map_get(Number, Own));
        _ -> undefined
    end.

%%%===================================================================
%%% Replies
%%%===================================================================

handle_response({reply, {error, busy}}, {OtherItems, NameItems}, #writer{others = Others, names = Names} = Writer) ->
    Pause = erlang:start_timer(?BUSY_RETRY_MS, self(), pause),
    Writer#writer{others = put_back(OtherItems, Others), names = put_back(NameItems, Names), pause = Pause};
handle_response({reply, {applied, Refused, ForNames, ForBroadcasts}}, {OtherItems, NameItems}, Writer) ->
    ok = grant(ForNames, ForBroadcasts, Writer),
    Finished = finish_batch(OtherItems ++ NameItems, 1, Refused, ok, Writer),
    case ForNames of
        true -> maybe_collect(NameItems, Finished);
        false -> Finished
    end;
%% There is no gossip node. Everything is written again when the next one starts.
handle_response(_Error, {OtherItems, NameItems}, Writer) ->
    ok = grant(false, false, Writer),
    finish_batch(OtherItems ++ NameItems, 1, [], {error, not_listening}, Writer).

%% In a burst of names no caller waits, and small batches would cost more than their names.
maybe_collect(Written, #writer{names = Names, others = Others} = Writer) ->
    IsBurst = queue:is_empty(Others) andalso not queue:is_empty(Names),
    case IsBurst andalso length(Written) < ?BATCH_WRITES of
        true -> Writer#writer{pause = erlang:start_timer(?COLLECT_MS, self(), pause)};
        false -> Writer
    end.

grant(ForNames, ForBroadcasts, #writer{credit = Credit}) ->
    ok = barrel_p2p_write_credit:grant(names, ForNames, Credit),
    barrel_p2p_write_credit:grant(broadcasts, ForBroadcasts, Credit).

finish_batch([{confirm, Space, Ids, Waiter} | Items], Position, Refused, Result, Writer) ->
    finish_batch(Items, Position, Refused, Result, confirm(Space, Ids, Waiter, Writer));
finish_batch([{reply, From} | Items], Position, Refused, Result, Writer) ->
    gen_server:reply(From, ok),
    finish_batch(Items, Position, Refused, Result, Writer);
finish_batch([Request | Items], Position, [Position | Refused], Result, Writer) ->
    finish_batch(Items, Position + 1, Refused, Result, finish_request(Request, {error, full}, Writer));
finish_batch([Request | Items], Position, Refused, Result, Writer) ->
    finish_batch(Items, Position + 1, Refused, Result, finish_request(Request, Result, Writer));
finish_batch([], _Position, _Refused, _Result, Writer) ->
    Writer.

finish_request({write, Space, Id} = Request, {error, full}, Writer) ->
    add_unpublished({Space, Id}, Request, log_refusal(Space =/= ?TAGS, Writer));
finish_request({write, Space, Id}, _Result, #writer{unpublished = Unpublished} = Writer) ->
    Writer#writer{unpublished = maps:remove({Space, Id}, Unpublished)};
finish_request({service, {Key, _} = Write, Waiter}, Result, #writer{unpublished = Unpublished} = Writer) ->
    ok = notify(Waiter, Result, Writer),
    case Result of
        {error, full} when is_tuple(Waiter) -> Writer;
        {error, full} -> add_unpublished(Key, {service, Write, none}, log_refusal(true, Writer));
        _ -> Writer#writer{unpublished = maps:remove(Key, Unpublished)}
    end;
finish_request({broadcast, _Body, Cost}, _Result, #writer{credit = Credit} = Writer) when is_integer(Cost) ->
    ok = barrel_p2p_write_credit:give_back(broadcasts, Cost, Credit),
    Writer;
finish_request({broadcast, _Body, From}, Result, Writer) ->
    gen_server:reply(From, Result),
    Writer.

confirm(Space, Ids, Waiter, #writer{entries = Entries, unpublished = Unpublished, refused = Count, withdrawn = Withdrawn} = Writer) ->
    case is_tuple(Waiter) andalso lists:any(fun(Id) -> is_map_key({Space, Id}, Unpublished) end, Ids) of
        true ->
            ok = notify(Waiter, {error, full}, Writer),
            Counted = Writer#writer{unpublished = maps:without([{Space, Id} || Id <- Ids], Unpublished), refused = Count + 1},
            Removed = set_entries(Space, maps:without(Ids, maps:get(Space, Entries, #{})), Counted),
            enqueue(queue_of(Space), writes(Space, Ids, Withdrawn), Removed);
        false ->
            ok = notify(Waiter, ok, Writer),
            Writer
    end.

notify(none, _Result, _Writer) ->
    ok;
notify({Pid, Tag}, Result, _Writer) ->
    Pid ! {barrel_p2p_entries_written, Tag, Result},
    ok;
notify(Cost, _Result, #writer{credit = Credit}) ->
    barrel_p2p_write_credit:give_back(names, Cost, Credit).

add_unpublished(Key, Request, #writer{unpublished = Unpublished} = Writer) ->
    schedule_retry(Writer#writer{unpublished = Unpublished#{Key => Request}}).

schedule_retry(#writer{retry = undefined} = Writer) ->
    Writer#writer{retry = erlang:start_timer(?FULL_RETRY_MS, self(), retry)};
schedule_retry(Writer) ->
    Writer.

%% Code that was written for OTP's pg often ignores the result of a join.
log_refusal(true, #writer{logged = false} = Writer) ->
    barrel_p2p_log:report(warning, "the registry has no room for a service, a membership of a group or a candidacy", #{
        reason => <<"the services and memberships of this node, or of the cluster, are at their limit; further refusals are counted">>,
        remedy => <<"raise max_names; docs/concepts/services.md has the limits">>
    }),
    Writer#writer{logged = true};
log_refusal(_IsRelevant, Writer) ->
    Writer.
