%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Internal entries: registry entries that are not services. Groups, leadership and placement are built on them.
%%%
%%% An entry belongs to a <em>space</em>, which is a kind and a name, and has a number that is unique on its node.
%%% On each node one process, the <em>owner</em>, subscribes to a space. It writes the entries of its node, which are
%%% removed when it exits, and receives those of the other nodes. Candidacies stay until the next owner replaces them.
%%% docs/reference/wire.md has the format.
%%%
%%% The owner receives `{barrel_p2p_entries, Update}' and calls {@link ack/1} when it has handled the update. Only
%%% then is the next one sent. The first update is a snapshot. So is the next one after the owner has fallen too far
%%% behind, which limits the memory that a slow owner can use.
%%%
%%% A draining node <em>withdraws</em> its memberships of groups: it publishes each under a <em>withdrawn id</em> in
%%% place of its number.
%%%
%%% This process also runs the write queue ({@link barrel_p2p_entries_writer}), which services share.
%%%
%%% This process never blocks. If it exits, each owner must subscribe again.
-module(barrel_p2p_entries).
-behaviour(gen_server).

%% API
-export([space/2, subscribe/2, ack/1, to_events/2, put/3, offer/3, set/2, remove/2, check_size/3, broadcast/2, stats/0]).
%% Internal: the write queue
-export([offer_service/2, set_services/1, flush_services/1, flush_broadcasts/0]).
%% Internal: draining
-export([withdraw/1, announce/0, to_withdrawn/1, from_withdrawn/1]).
%% Internal
-export([start_link/0, is_of_groups/1, notify/1, gossip_started/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-export_type([kind/0, space/0, id/0, subscription/0, update/0, event/0, stats/0]).

-type kind() :: groups | leaders | placement | reminders | conflicts | tenures | rings | tags | voters.
%% The common prefix of the keys and broadcasts of a space.
-type space() :: binary().
%% A number of 64 bits, or a withdrawn id.
-type id() :: 0..16#1ffffffffffffffff.
-opaque subscription() :: {Server :: pid(), space()}.
%% Values are encoded terms from other nodes: decode them with {@link barrel_p2p_term}.
-type event() :: {put, node(), id(), Value :: binary()} | {remove, node(), id()} | {broadcast, Body :: binary()}.
-type update() :: {snapshot, [{node(), id(), Value :: binary()}]} | {events, [event()]}.
-type stats() :: #{
    %% the memberships of this node, and the services and entries but its tags that the registry has no room for
    own := non_neg_integer(),
    unpublished := non_neg_integer(),
    %% calls of `put/3' that were answered with `full'
    refused := non_neg_integer(),
    %% broadcasts that were dropped because their owner was too far behind
    dropped := non_neg_integer()
}.

-record(owner, {
    pid :: pid(),
    monitor :: reference(),
    %% the last update has not been acknowledged
    busy = false :: boolean(),
    %% the events for the next update, newest first
    pending = snapshot :: [event()] | snapshot,
    pending_bytes = 0 :: non_neg_integer()
}).

-record(state, {
    owners = #{} :: #{space() => #owner{}},
    writer :: barrel_p2p_entries_writer:writer(),
    epoch :: barrel_p2p_entries_table:epoch(),
    dropped = 0 :: non_neg_integer()
}).

%% Limit for a space's name and an encoded term. The gossip node allows 1 KiB more, for the number and a pid.
-define(MAX_BYTES, 61440).
%% The gossip node's limit for a broadcast. It holds the largest name of a service and three pids.
-define(MAX_BROADCAST_BYTES, 65536).
%% The bytes that the registry has for each of `max_names'.
-define(NAME_BYTES, 512).
%% Limit for the events that wait for one owner: about 200,000 memberships.
-define(MAX_PENDING_BYTES, (32 bsl 20)).
%% The approximate memory of an event without its binary.
-define(EVENT_BYTES, 100).
%% The persistent term `{Server, Credit}'.
-define(CREDIT, {?MODULE, credit}).
%% How long a node that leaves waits for its queued broadcasts. They need one batch, unless the gossip process hangs.
-define(FLUSH_MS, 1000).
%% The difference between a withdrawn id and the number of its entry.
-define(WITHDRAWN, (1 bsl 64)).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Returns the space with this kind and name.
-spec space(kind(), Name :: binary()) -> space().
space(Kind, Name) when byte_size(Name) < 65536 ->
    <<0, (kind_byte(Kind)), (byte_size(Name)):16, Name/binary>>.

kind_byte(groups) -> 1;
kind_byte(leaders) -> 2;
kind_byte(placement) -> 3;
kind_byte(reminders) -> 4;
kind_byte(conflicts) -> 5;
kind_byte(tenures) -> 6;
kind_byte(rings) -> 7;
kind_byte(tags) -> 8;
kind_byte(voters) -> 9.

%% @private
-spec is_of_groups(space()) -> boolean().
is_of_groups(<<0, Kind, _/binary>>) ->
    Kind =:= kind_byte(groups).

%% @doc Makes the caller the owner of a space, with `Own' as its entries. The caller must ensure that no other process
%% owns the space, for example by a registered name. The monitor reports the end of the subscription.
%% `restarting': the application runs, but this process does not.
-spec subscribe(space(), Own :: [{id(), term()}]) -> {ok, subscription(), Monitor :: reference()} | {error, restarting | not_started}.
subscribe(Space, Own) ->
    try gen_server:call(?MODULE, {subscribe, Space, Own}, infinity) of
        {ok, Server} -> {ok, {Server, Space}, erlang:monitor(process, Server)}
    catch
        exit:{_, {gen_server, call, _}} ->
            case barrel_p2p_entries_table:exists() of
                true -> {error, restarting};
                false -> {error, not_started}
            end
    end.

%% @doc Acknowledges an update.
-spec ack(subscription()) -> ok.
ack(Subscription) ->
    cast_as_owner(Subscription, ack).

%% @doc Returns an update as events. A snapshot becomes the removal of the `Known' entries, and a `put' for each of its own.
-spec to_events(update(), Known :: fun(() -> [{node(), id()}])) -> [event()].
to_events({events, Events}, _Known) ->
    Events;
to_events({snapshot, Entries}, Known) ->
    [{remove, Node, Id} || {Node, Id} <- Known()] ++ [{put, Node, Id, Value} || {Node, Id, Value} <- Entries].

%% @doc Adds entries of this node. The owner then receives `{barrel_p2p_entries_written, Tag, ok | {error, full}}'.
%% After `full' none of the entries exists. Without a gossip node the answer is `ok', and the entries are written
%% when one starts.
-spec put(subscription(), Tag :: term(), [{id(), term()}]) -> ok.
put(Subscription, Tag, Entries) ->
    cast_as_owner(Subscription, {put, Tag, Entries}).

%% @doc Like {@link put/3}, for memberships. Returns `ok' if they are accepted in advance; no message follows then.
-spec offer(subscription(), Tag :: term(), [{id(), term()}]) -> ok | wait.
offer({Server, Space} = Subscription, Tag, Entries) ->
    Count = length(Entries),
    Bytes = Count * byte_size(Space) + erlang:external_size(Entries),
    %% a draining node must accept channels before the join returns, and the writer arranges that
    case barrel_p2p_lifecycle:is_draining() orelse take_credit(Server, names, Count, Bytes) of
        {ok, Cost} ->
            cast_as_owner(Subscription, {accepted, Cost, Entries});
        _ ->
            ok = put(Subscription, Tag, Entries),
            wait
    end.

%% @doc Adds or changes entries of this node, without an answer. Entries that do not fit the registry are retried.
-spec set(subscription(), [{id(), term()}]) -> ok.
set(Subscription, Entries) ->
    cast_as_owner(Subscription, {set, Entries}).

%% @doc Removes entries of this node. Asynchronous.
-spec remove(subscription(), [id()]) -> ok.
remove(Subscription, Ids) ->
    cast_as_owner(Subscription, {remove, Ids}).

%% @doc Checks whether `Count' entries that each hold `Term' and a pid could fit an empty registry.
-spec check_size(space(), Term :: term(), Count :: non_neg_integer()) -> ok | {error, too_large | full}.
check_size(Space, Term, Count) ->
    case barrel_p2p_term:is_larger(Term, ?MAX_BYTES) orelse byte_size(Space) + byte_size(barrel_p2p_term:encode(Term)) of
        Bytes when Bytes =:= true; Bytes > ?MAX_BYTES -> {error, too_large};
        Bytes when Count > 1 -> hd([{error, full} || Count * max(Bytes, ?NAME_BYTES) > barrel_p2p_config:get(max_names) * ?NAME_BYTES] ++ [ok]);
        _ -> ok
    end.

%% @doc Sends `Body' along the broadcast tree to the owners of the space on the other nodes. The errors are those of
%% {@link barrel_p2p_plumtree:broadcast/2}, but the limit is 60 KiB for groups and 64 KiB otherwise. Broadcasts in quick
%% succession are accepted in advance, and share messages.
-spec broadcast(space(), Body :: iodata()) -> ok | {error, busy | too_large | not_listening}.
broadcast(Space, Body) ->
    Limit =
        case is_of_groups(Space) of
            true -> ?MAX_BYTES;
            false -> ?MAX_BROADCAST_BYTES
        end,
    case iolist_to_binary([Space, Body]) of
        Bytes when byte_size(Bytes) > Limit ->
            {error, too_large};
        Bytes ->
            Server = whereis(?MODULE),
            case take_credit(Server, broadcasts, 1, byte_size(Bytes)) of
                {ok, Cost} -> gen_server:cast(Server, {broadcast, Bytes, Cost});
                none -> await_broadcast(Bytes)
            end
    end.

await_broadcast(Bytes) ->
    try gen_server:call(?MODULE, {broadcast, Bytes}, infinity) of
        {error, full} -> {error, busy};
        Result -> Result
    catch
        exit:{_, {gen_server, call, _}} -> {error, not_listening}
    end.

%% @doc Returns the counts of this node. They are 0 if the application is not running.
-spec stats() -> stats().
stats() ->
    try
        gen_server:call(?MODULE, stats, infinity)
    catch
        exit:{_, {gen_server, call, _}} -> #{own => 0, unpublished => 0, refused => 0, dropped => 0}
    end.

%% @private Withdraws the current and future memberships of this node. Returns when the changes are
%% written, or after `Timeout' milliseconds.
-spec withdraw(timeout()) -> ok.
withdraw(Timeout) ->
    try
        gen_server:call(?MODULE, {set_withdrawn, true}, Timeout)
    catch
        exit:{timeout, _} -> ok
    end.

%% @private Undoes {@link withdraw/1}.
-spec announce() -> ok.
announce() ->
    gen_server:call(?MODULE, {set_withdrawn, false}, infinity).

%% @private Writes a service. Returns `ok' if it is accepted in advance. After `wait' the caller receives
%% `{barrel_p2p_entries_written, service, ok | {error, full | not_listening}}'.
-spec offer_service(Key :: binary(), Value :: binary()) -> ok | wait.
offer_service(Key, Value) ->
    case take_credit(whereis(?MODULE), names, 1, byte_size(Key) + byte_size(Value)) of
        {ok, Cost} ->
            gen_server:cast(?MODULE, {services, [{Key, Value}], Cost});
        none ->
            ok = gen_server:cast(?MODULE, {services, [{Key, Value}], {self(), service}}),
            wait
    end.

%% @private Writes or removes services, without an answer. Those that do not fit the registry are retried.
-spec set_services([barrel_p2p_entries_writer:service_write()]) -> ok.
set_services([]) -> ok;
set_services(Writes) -> gen_server:cast(?MODULE, {services, Writes, none}).

%% @private Replies `ok' to `From' when the earlier writes of the caller's services are done.
-spec flush_services(gen_server:from()) -> ok.
flush_services(From) ->
    gen_server:cast(?MODULE, {flush_services, From}).

%% @private Waits briefly until the gossip node has the broadcasts that were accepted in advance.
-spec flush_broadcasts() -> ok.
flush_broadcasts() ->
    try
        gen_server:call(?MODULE, flush_broadcasts, ?FLUSH_MS)
    catch
        exit:{_, {gen_server, call, _}} -> ok
    end.

%% @private Returns the id of an entry while it is withdrawn.
-spec to_withdrawn(id()) -> id().
to_withdrawn(Id) ->
    Id + ?WITHDRAWN.

%% @private Undoes {@link to_withdrawn/1}. Returns `error' for an id that is not withdrawn.
-spec from_withdrawn(id()) -> {ok, id()} | error.
from_withdrawn(Id) when Id >= ?WITHDRAWN -> {ok, Id - ?WITHDRAWN};
from_withdrawn(_Id) -> error.

%% @private Passes on the events of the gossip node that concern internal entries. Returns whether there were any.
%% They stay in one message, so that an owner gets the entries of one write in one update.
-spec notify([barrel_p2p_nif:gossip_event()]) -> boolean().
notify(Events) ->
    case lists:filter(fun is_relevant/1, Events) of
        [] -> false;
        Relevant -> ok =:= gen_server:cast(?MODULE, {gossip_events, Relevant})
    end.

%% @private Reports that the gossip node has started or restarted, and so has no entries.
-spec gossip_started() -> ok.
gossip_started() ->
    gen_server:cast(?MODULE, gossip_started).

is_relevant({entry_up, _, _, _, _}) -> true;
is_relevant({entry_down, _, _, _}) -> true;
is_relevant({internal_broadcast, _}) -> true;
is_relevant(Event) -> Event =:= services_reset orelse Event =:= services_complete.

take_credit(Server, Kind, Count, Bytes) ->
    case persistent_term:get(?CREDIT, none) of
        {Server, Credit} -> barrel_p2p_write_credit:take(Kind, Count, Bytes, Credit);
        _ -> none
    end.

cast_as_owner({Server, Space}, Request) ->
    gen_server:cast(Server, {owner, self(), Space, Request}).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    %% a million exits may arrive at once, and a long mailbox on the heap would slow every garbage collection
    _ = process_flag(message_queue_data, off_heap),
    Credit = barrel_p2p_write_credit:new(),
    ok = persistent_term:put(?CREDIT, {self(), Credit}),
    Writer = barrel_p2p_entries_writer:new(barrel_p2p_lifecycle:is_draining(), Credit),
    {ok, #state{writer = Writer, epoch = barrel_p2p_entries_table:new_epoch()}}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}} | {noreply, #state{}}.
handle_call({subscribe, Space, Own}, {Pid, _}, State) ->
    %% the 'DOWN' of the previous owner may not have arrived yet
    #state{owners = Owners, writer = Writer} = Free = remove_owner(Space, State),
    Owner = send_update(Space, #owner{pid = Pid, monitor = erlang:monitor(process, Pid, [{tag, {owner_down, Space}}])}),
    Written = barrel_p2p_entries_writer:replace(Space, Own, Writer),
    {reply, {ok, self()}, Free#state{owners = Owners#{Space => Owner}, writer = Written}};
handle_call({set_withdrawn, Withdrawn}, From, #state{writer = Writer} = State) ->
    {noreply, State#state{writer = barrel_p2p_entries_writer:set_withdrawn(Withdrawn, From, Writer)}};
handle_call({broadcast, Bytes}, From, #state{writer = Writer} = State) ->
    {noreply, State#state{writer = barrel_p2p_entries_writer:broadcast(Bytes, From, Writer)}};
handle_call(flush_broadcasts, From, #state{writer = Writer} = State) ->
    {noreply, State#state{writer = barrel_p2p_entries_writer:flush(others, From, Writer)}};
handle_call(stats, _From, #state{writer = Writer, dropped = Dropped} = State) ->
    {reply, (barrel_p2p_entries_writer:stats(Writer))#{dropped => Dropped}, State};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast({owner, Pid, Space, Request}, #state{owners = Owners} = State) ->
    case Owners of
        #{Space := #owner{pid = Pid} = Owner} -> {noreply, handle_owner(Request, Space, Owner, State)};
        _ -> {noreply, State}
    end;
handle_cast({services, Writes, Waiter}, #state{writer = Writer} = State) ->
    {noreply, State#state{writer = barrel_p2p_entries_writer:write_services(Writes, Waiter, Writer)}};
handle_cast({flush_services, From}, #state{writer = Writer} = State) ->
    {noreply, State#state{writer = barrel_p2p_entries_writer:flush(names, From, Writer)}};
handle_cast({broadcast, Bytes, Cost}, #state{writer = Writer} = State) ->
    {noreply, State#state{writer = barrel_p2p_entries_writer:broadcast(Bytes, Cost, Writer)}};
handle_cast({gossip_events, Events}, State) ->
    #state{owners = Owners} = Applied = lists:foldl(fun apply_event/2, State, Events),
    {noreply, Applied#state{owners = maps:map(fun send_update/2, Owners)}};
handle_cast(gossip_started, #state{writer = Writer} = State) ->
    {noreply, apply_event(services_reset, State#state{writer = barrel_p2p_entries_writer:write_all(Writer)})};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({{owner_down, Space}, _Monitor, process, _Pid, _Reason}, State) ->
    {noreply, remove_owner(Space, State)};
handle_info(Message, #state{writer = Writer} = State) ->
    {noreply, State#state{writer = barrel_p2p_entries_writer:handle_info(Message, Writer)}}.

%%%===================================================================
%%% Owners
%%%===================================================================

handle_owner(ack, Space, Owner, #state{owners = Owners} = State) ->
    State#state{owners = Owners#{Space := send_update(Space, Owner#owner{busy = false})}};
handle_owner({put, Tag, Entries}, Space, #owner{pid = Pid}, #state{writer = Writer} = State) ->
    State#state{writer = barrel_p2p_entries_writer:put(Space, Entries, {Pid, Tag}, Writer)};
handle_owner({accepted, Cost, Entries}, Space, _Owner, #state{writer = Writer} = State) ->
    State#state{writer = barrel_p2p_entries_writer:put(Space, Entries, Cost, Writer)};
handle_owner({set, Entries}, Space, _Owner, #state{writer = Writer} = State) ->
    State#state{writer = barrel_p2p_entries_writer:put(Space, Entries, none, Writer)};
handle_owner({remove, Ids}, Space, _Owner, #state{writer = Writer} = State) ->
    State#state{writer = barrel_p2p_entries_writer:remove(Space, Ids, Writer)}.

remove_owner(Space, #state{owners = Owners, writer = Writer} = State) ->
    case maps:take(Space, Owners) of
        {#owner{monitor = Monitor}, Rest} ->
            erlang:demonitor(Monitor, [flush]),
            case Space =:= space(leaders, <<>>) of
                %% the leaders continue, so other nodes must not replace them
                true -> State#state{owners = Rest};
                false -> State#state{owners = Rest, writer = barrel_p2p_entries_writer:remove(Space, all, Writer)}
            end;
        error ->
            State
    end.

send_update(_Space, #owner{busy = Busy, pending = Pending} = Owner) when Busy; Pending =:= [] ->
    Owner;
send_update(Space, #owner{pid = Pid, pending = Pending} = Owner) ->
    Update =
        case Pending of
            snapshot -> {snapshot, barrel_p2p_entries_table:list(Space)};
            _ -> {events, lists:reverse(Pending)}
        end,
    Pid ! {?MODULE, Update},
    Owner#owner{busy = true, pending = [], pending_bytes = 0}.

%%%===================================================================
%%% Events of the gossip node
%%%===================================================================

%% Entries stay visible after a reset. Those that are not reported again are removed by `services_complete'.
apply_event(services_reset, State) ->
    State#state{epoch = barrel_p2p_entries_table:new_epoch()};
apply_event(services_complete, #state{epoch = Epoch} = State) ->
    queue_events(barrel_p2p_entries_table:remove_older(Epoch), State);
apply_event({entry_up, Origin, Name, Key, Value}, #state{epoch = Epoch} = State) ->
    case {split_key(Key), node_of(Name)} of
        %% An entry with the name of this node was written under an earlier key of this node.
        {{Space, Id}, Node} when Node =/= unknown, Node =/= node() ->
            queue_events(barrel_p2p_entries_table:put({Space, Id, Node}, Origin, Value, Epoch), State);
        _ ->
            State
    end;
apply_event({entry_down, Origin, Name, Key}, State) ->
    case split_key(Key) of
        {Space, Id} -> queue_events(barrel_p2p_entries_table:remove({Space, Id, node_of(Name)}, Origin), State);
        _ -> State
    end;
apply_event({internal_broadcast, Bytes}, State) ->
    case split_space(Bytes) of
        {Space, Body} -> queue_events([{Space, {broadcast, Body}}], State);
        error -> State
    end.

split_key(Key) ->
    case split_space(Key) of
        {Space, <<Id:64>>} -> {Space, Id};
        {Space, <<1, Id:64>>} -> is_of_groups(Space) andalso {Space, to_withdrawn(Id)};
        _ -> false
    end.

split_space(<<0, _Kind, Size:16, _Name:Size/binary, Rest/binary>> = Bytes) -> {binary:part(Bytes, 0, 4 + Size), Rest};
split_space(_) -> error.

%% Safe for the atom table: members are authenticated and limited by `max_members'.
node_of(<<>>) -> unknown;
node_of(Name) -> binary_to_atom(Name, utf8).

queue_events(Events, State) ->
    lists:foldl(fun queue_event/2, State, Events).

queue_event({Space, Event}, #state{owners = Owners, dropped = Dropped} = State) ->
    case Owners of
        #{Space := #owner{pending = snapshot}} ->
            State#state{dropped = Dropped + count_broadcasts([Event])};
        #{Space := #owner{pending = Pending, pending_bytes = Bytes} = Owner} when Bytes > ?MAX_PENDING_BYTES ->
            State#state{
                owners = Owners#{Space := Owner#owner{pending = snapshot}},
                dropped = Dropped + count_broadcasts([Event | Pending])
            };
        #{Space := #owner{pending = Pending, pending_bytes = Bytes} = Owner} ->
            Queued = Owner#owner{pending = [Event | Pending], pending_bytes = Bytes + event_bytes(Event)},
            State#state{owners = Owners#{Space := Queued}};
        _ ->
            State
    end.

count_broadcasts(Events) ->
    length([Body || {broadcast, Body} <- Events]).

event_bytes({put, _, _, Value}) -> ?EVENT_BYTES + byte_size(Value);
event_bytes({remove, _, _}) -> ?EVENT_BYTES;
event_bytes({broadcast, Body}) -> ?EVENT_BYTES + byte_size(Body).
