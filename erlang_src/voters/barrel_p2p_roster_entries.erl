%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The internal entries of the roster. Runs in {@link barrel_p2p_voter_roster}.
%%%
%%% Entry 0 has the status of a node and all partitions of the default ring that it holds. A large ring has
%%% them in one entry for each block of partitions instead, so that a handover sends only its block.
-module(barrel_p2p_roster_entries).

%% API
-export([subscribe/0, apply_update/2, list/1, publish/2]).

-export_type([entries/0, entry/0]).

-type partition() :: non_neg_integer().
-type entry() :: #{
    ring_size := pos_integer(),
    status := barrel_p2p_coordination:status() | term(),
    held := [partition()],
    since => non_neg_integer(),
    %% it can work; it runs shard children, which need at most this time to stop
    working => boolean(),
    children => boolean(),
    stop_ms => non_neg_integer(),
    %% also if the status is `joining', so that no other node counts on its maps
    draining => term(),
    %% docs/reference/wire.md has these keys
    binary() => term()
}.

-record(entries, {
    subscription :: barrel_p2p_entries:subscription(),
    remote = #{} :: #{{node(), barrel_p2p_entries:id()} => entry() | [partition()]},
    published = #{} :: #{barrel_p2p_entries:id() => entry() | [partition()]}
}).

-opaque entries() :: #entries{}.

-define(BLOCK, 256).
-define(MAX_SIZE, 8192).

%% @doc Subscribes the caller.
-spec subscribe() -> entries().
subscribe() ->
    {ok, Subscription, _Monitor} = barrel_p2p_entries:subscribe(barrel_p2p_entries:space(placement, <<>>), []),
    #entries{subscription = Subscription}.

%% @doc Applies and acknowledges an update.
-spec apply_update(barrel_p2p_entries:update(), entries()) -> entries().
apply_update(Update, #entries{subscription = Subscription, remote = Remote} = Entries) ->
    Events = barrel_p2p_entries:to_events(Update, fun() -> maps:keys(Remote) end),
    ok = barrel_p2p_entries:ack(Subscription),
    Entries#entries{remote = lists:foldl(fun apply_event/2, Remote, Events)}.

apply_event({put, Node, Id, Value}, Remote) ->
    case {Id, barrel_p2p_term:decode(Value)} of
        {0, {ok, #{ring_size := Size, status := _, held := Held} = Entry}} when is_integer(Size), Size > 0, Size =< ?MAX_SIZE, length(Held) >= 0 ->
            Remote#{{Node, Id} => maps:filter(fun is_valid/2, Entry)};
        {_, {ok, Block}} when Id > 0, length(Block) =< ?BLOCK ->
            Remote#{{Node, Id} => Block};
        _ ->
            maps:remove({Node, Id}, Remote)
    end;
apply_event({remove, Node, Id}, Remote) ->
    maps:remove({Node, Id}, Remote);
apply_event({broadcast, _}, Remote) ->
    Remote.

is_valid(since, Since) -> is_integer(Since);
is_valid(stop_ms, Ms) -> is_integer(Ms) andalso Ms >= 0 andalso Ms < 1 bsl 32;
is_valid(Key, Value) when Key =:= working; Key =:= children -> is_boolean(Value);
is_valid(_Key, _Value) -> true.

%% @doc Returns the entries of the other nodes, sorted.
-spec list(entries()) -> [{node(), entry()}].
list(#entries{remote = Remote}) ->
    lists:sort([{Node, with_blocks(Node, Entry, Remote)} || {{Node, 0}, Entry} <- maps:to_list(Remote)]).

with_blocks(Node, #{ring_size := Size} = Entry, Remote) when Size > ?BLOCK ->
    Entry#{held := lists:append([maps:get({Node, Id}, Remote, []) || Id <- block_ids(Size)])};
with_blocks(_Node, Entry, _Remote) ->
    Entry.

block_ids(Size) ->
    lists:seq(1, (Size - 1) div ?BLOCK + 1).

%% @doc Sends what has changed in the entry of this node.
-spec publish(entry(), entries()) -> entries().
publish(#{ring_size := Size} = Own, Entries) when Size =< ?BLOCK ->
    write(#{0 => Own}, Entries);
publish(#{ring_size := Size, held := Held} = Own, Entries) ->
    Blocks = maps:merge(maps:from_keys(block_ids(Size), []), maps:groups_from_list(fun(Partition) -> Partition div ?BLOCK + 1 end, Held)),
    write(Blocks#{0 => Own#{held := []}}, Entries).

write(Values, #entries{subscription = Subscription, published = Published} = Entries) ->
    Changed = [Entry || {Id, Value} = Entry <- maps:to_list(Values), maps:find(Id, Published) =/= {ok, Value}],
    _ = Changed =:= [] orelse barrel_p2p_entries:set(Subscription, Changed),
    Entries#entries{published = maps:merge(Published, Values)}.
