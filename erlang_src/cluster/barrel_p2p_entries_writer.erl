%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Writes the internal entries of this node to the gossip node. Runs in {@link barrel_p2p_entries}.
%%%
%%% The writer holds the entries that should exist, and a queue of the keys that may differ in the gossip node. A key
%%% is written with the value that it has when its turn comes, so a repeated write is harmless. One batch is in flight
%%% at a time, and the keys that are queued meanwhile form the next one.
%%%
%%% In a full registry the tags of this node give way to a service or a membership. They are then retried like a
%%% refused entry.
%%%
%%% Values are encoded for each write, because the encoding of a local pid changes with the name of the node.
-module(barrel_p2p_entries_writer).

%% API
-export([new/1, put/4, replace/3, remove/3, write_all/1, set_withdrawn/3, make_room/2, handle_info/2, stats/1]).

-export_type([writer/0]).

-type space() :: barrel_p2p_entries:space().
-type id() :: barrel_p2p_entries:id().
%% `confirm' and `reply' are answered when the writes before them are done.
-type item() ::
    {write, space(), id()}
    | remove_tags
    | {confirm, space(), [id()], {pid(), Tag :: term()}}
    | {reply, gen_server:from(), Reply :: term()}.

-record(writer, {
    entries = #{} :: #{space() => #{id() => term()}},
    queue = queue:new() :: queue:queue(item()),
    %% the batch in flight, labelled with its items
    requests :: gen_server:request_id_collection(),
    %% the timer that runs while the gossip node is too busy for a batch
    pause :: reference() | undefined,
    %% the keys whose last write was refused, and the timer that retries them
    unpublished = #{} :: #{{space(), id()} => []},
    retry :: reference() | undefined,
    refused = 0 :: non_neg_integer(),
    %% a refusal has been logged
    logged = false :: boolean(),
    %% this node is draining: memberships are written under their withdrawn ids
    withdrawn :: boolean()
}).

-opaque writer() :: #writer{}.

%% A batch is small enough to be copied by a NIF on a normal scheduler.
-define(BATCH_WRITES, 256).
-define(BATCH_BYTES, 262144).
%% Retry delay when the gossip thread's queue is full. It handles thousands of requests in that time.
-define(BUSY_RETRY_MS, 10).
%% How often entries are retried for which the registry had no room.
-define(FULL_RETRY_MS, 5000).
-define(TAGS, barrel_p2p_entries:space(tags, <<>>)).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns a writer without entries.
-spec new(Withdrawn :: boolean()) -> writer().
new(Withdrawn) ->
    ok = barrel_p2p_drain_flag:need_channels(groups, false),
    #writer{requests = gen_server:reqids_new(), withdrawn = Withdrawn}.

%% @doc Adds entries. A caller is answered as {@link barrel_p2p_entries:put/3} describes. Without a caller, entries
%% that do not fit the registry are retried.
-spec put(space(), [{id(), term()}], Caller :: {pid(), Tag :: term()} | none, writer()) -> writer().
put(Space, Added, Caller, #writer{entries = Entries, withdrawn = Withdrawn} = Writer) ->
    Merged = maps:merge(maps:get(Space, Entries, #{}), maps:from_list(Added)),
    Ids = [Id || {Id, _} <- Added],
    Items = writes(Space, Ids, Withdrawn) ++ [{confirm, Space, Ids, Caller} || Caller =/= none],
    enqueue(Items, set_entries(Space, Merged, Writer)).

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
    enqueue(writes(Space, Ids, Withdrawn), set_entries(Space, maps:without(Ids, maps:get(Space, Entries, #{})), Writer)).

set_entries(Space, Own, #writer{entries = Old} = Writer) ->
    New =
        case map_size(Own) of
            0 -> maps:remove(Space, Old);
            _ -> Old#{Space => Own}
        end,
    %% a publisher may have no channel to this node when it drains
    _ = map_size(New) =:= map_size(Old) orelse
        barrel_p2p_drain_flag:need_channels(groups, lists:any(fun barrel_p2p_entries:is_of_groups/1, maps:keys(New))),
    Writer#writer{entries = New}.

%% @doc Writes all entries again.
-spec write_all(writer()) -> writer().
write_all(#writer{withdrawn = Withdrawn} = Writer) ->
    enqueue(all_writes(Withdrawn, Writer), Writer).

%% @doc Withdraws the memberships, or shows them again. `From' gets `ok' when that is written.
-spec set_withdrawn(boolean(), gen_server:from(), writer()) -> writer().
set_withdrawn(Withdrawn, From, Writer) ->
    Withdrawal =
        case Withdrawn of
            true -> true;
            false -> ending
        end,
    enqueue(all_writes(Withdrawal, Writer) ++ [{reply, From, ok}], Writer#writer{withdrawn = Withdrawn}).

%% @doc Removes the tags of this node until the next retry. `From' gets `room_made' when that is written.
-spec make_room(gen_server:from(), writer()) -> writer().
make_room(From, Writer) ->
    enqueue([remove_tags, {reply, From, room_made}], Writer).

%% @doc Handles the replies of the gossip process and the writer's timers. Ignores other messages.
-spec handle_info(term(), writer()) -> writer().
handle_info({timeout, Timer, pause}, #writer{pause = Timer} = Writer) ->
    send_batch(Writer#writer{pause = undefined});
handle_info({timeout, Timer, retry}, #writer{retry = Timer, unpublished = Unpublished} = Writer) ->
    enqueue([{write, Space, Id} || {Space, Id} <- lists:sort(maps:keys(Unpublished))], Writer#writer{retry = undefined});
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

all_writes(Withdrawal, #writer{entries = Entries}) ->
    lists:append([writes(Space, lists:sort(maps:keys(Own)), Withdrawal) || {Space, Own} <- maps:to_list(Entries)]).

%% A membership gets its new key before it loses the other one, so that publishers always know it.
writes(Space, Ids, Withdrawal) ->
    case barrel_p2p_entries:is_of_groups(Space) andalso Withdrawal of
        false -> [{write, Space, Id} || Id <- Ids];
        true -> [{write, Space, Each} || Id <- Ids, Each <- [barrel_p2p_entries:to_withdrawn(Id), Id]];
        ending -> [{write, Space, Each} || Id <- Ids, Each <- [Id, barrel_p2p_entries:to_withdrawn(Id)]]
    end.

enqueue(Items, #writer{queue = Queue} = Writer) ->
    send_batch(Writer#writer{queue = lists:foldl(fun queue:in/2, Queue, Items)}).

send_batch(#writer{requests = Requests, queue = Queue, pause = Pause} = Writer) ->
    case Pause =:= undefined andalso gen_server:reqids_size(Requests) =:= 0 andalso not queue:is_empty(Queue) of
        true ->
            {Batch, Writes, Rest} = take_batch(Queue, ?BATCH_WRITES, ?BATCH_BYTES, Writer, [], []),
            Write = fun(Handle, Id) -> barrel_p2p_nif:gossip_write_entries(Handle, Id, Writes) end,
            Writer#writer{queue = Rest, requests = barrel_p2p_gossip:request_write(Write, Batch, Requests)};
        false ->
            Writer
    end.

take_batch(Queue, Count, Bytes, Writer, Batch, Writes) ->
    case queue:out(Queue) of
        {{value, {write, Space, Id} = Item}, Rest} when Count > 0, Bytes > 0 ->
            Write = {key(Space, Id), value(Space, Id, Writer)},
            take_batch(Rest, Count - 1, Bytes - erlang:external_size(Write), Writer, [Item | Batch], [Write | Writes]);
        {{value, remove_tags}, Rest} ->
            take_batch(Rest, Count - 1, Bytes, Writer, [remove_tags | Batch], [{key(?TAGS, 0), undefined} | Writes]);
        {{value, Item}, Rest} when element(1, Item) =/= write ->
            take_batch(Rest, Count, Bytes, Writer, [Item | Batch], Writes);
        _ ->
            {lists:reverse(Batch), lists:reverse(Writes), Queue}
    end.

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

handle_response({reply, {error, busy}}, Batch, #writer{queue = Queue} = Writer) ->
    Writer#writer{queue = lists:foldr(fun queue:in_r/2, Queue, Batch), pause = erlang:start_timer(?BUSY_RETRY_MS, self(), pause)};
handle_response({reply, {refused, Keys}}, Batch, Writer) ->
    finish_batch(Batch, maps:from_keys(Keys, []), log_refusal(Keys -- [key(?TAGS, 0)], Writer));
%% There is no gossip node. All entries are written again when the next one starts.
handle_response(_Error, Batch, Writer) ->
    finish_batch(Batch, #{}, Writer).

finish_batch(Batch, Refused, Writer) ->
    schedule_retry(lists:foldl(fun(Item, W) -> finish_item(Item, Refused, W) end, Writer, Batch)).

finish_item({write, Space, Id}, Refused, #writer{unpublished = Unpublished} = Writer) ->
    case is_map_key(key(Space, Id), Refused) of
        true -> Writer#writer{unpublished = Unpublished#{{Space, Id} => []}};
        false -> Writer#writer{unpublished = maps:remove({Space, Id}, Unpublished)}
    end;
finish_item({confirm, Space, Ids, {Pid, Tag}}, _Refused, #writer{unpublished = Unpublished, refused = Count} = Writer) ->
    Keys = [{Space, Id} || Id <- Ids],
    case lists:any(fun(Key) -> is_map_key(Key, Unpublished) end, Keys) of
        true ->
            Pid ! {barrel_p2p_entries_written, Tag, {error, full}},
            Counted = Writer#writer{unpublished = maps:without(Keys, Unpublished), refused = Count + 1},
            %% for the next attempt
            enqueue([remove_tags], remove(Space, Ids, Counted));
        false ->
            Pid ! {barrel_p2p_entries_written, Tag, ok},
            Writer
    end;
finish_item(remove_tags, _Refused, #writer{unpublished = Unpublished} = Writer) ->
    Writer#writer{unpublished = Unpublished#{{?TAGS, 0} => []}};
finish_item({reply, From, Reply}, _Refused, Writer) ->
    gen_server:reply(From, Reply),
    Writer.

schedule_retry(#writer{retry = undefined, unpublished = Unpublished} = Writer) when map_size(Unpublished) > 0 ->
    Writer#writer{retry = erlang:start_timer(?FULL_RETRY_MS, self(), retry)};
schedule_retry(Writer) ->
    Writer.

%% Code that was written for OTP's pg often ignores the result of a join.
log_refusal([_ | _], #writer{logged = false} = Writer) ->
    barrel_p2p_log:report(warning, "the registry has no room for a membership of a group or a candidacy", #{
        reason => <<"the services and memberships of this node, or of the cluster, are at their limit; further refusals are counted">>,
        remedy => <<"use fewer memberships or shorter names of groups; docs/concepts/groups.md has the limits">>
    }),
    Writer#writer{logged = true};
log_refusal(_Keys, Writer) ->
    Writer.
