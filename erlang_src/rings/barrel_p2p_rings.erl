%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The named rings: their members, and the node of each partition.
%%%
%%% A member is a node on which a {@link barrel_p2p_shard_children} of that ring runs. It has an internal entry
%%% ({@link barrel_p2p_entries}) once it can work. This process writes the table, which the supervisor of the application
%%% owns, and sends each local member `{barrel_p2p_rings, Partitions}' when its share may have changed.
-module(barrel_p2p_rings).
-behaviour(gen_server).

%% The terms of this folder:
%% - home: the node that a partition would have if its ring were balanced.

%% Reading
-export([is_name/1, list/0, find/1, list_nodes/1, owner/3, home/3, is_held/3]).
%% By a member
-export([enter/2, withdraw/1, decline/2]).
%% Internal
-export([start_link/0, create_table/0, is_used/0, set_held/4]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-export_type([info/0]).

%% An encoded name.
-type key() :: binary().
-type info() :: #{
    %% `hidden' if the name needs more atoms than `max_remote_atoms' allows
    name := {ok, term()} | hidden,
    partitions := pos_integer(),
    %% the nodes among which the partitions are divided
    nodes := [node()],
    %% the members that own nothing, because they have another number of partitions
    other_sizes := [{node(), pos_integer()}]
}.

-record(state, {
    subscription :: barrel_p2p_entries:subscription(),
    own = #{} :: #{key() => {Member :: pid(), barrel_p2p_entries:id(), Published :: barrel_p2p_ring_rendezvous:member() | undefined}},
    members = #{} :: #{key() => #{node() => barrel_p2p_ring_rendezvous:member()}},
    remote = #{} :: #{{node(), barrel_p2p_entries:id()} => key()}
}).

%% {{ring, key()}, Size, Nodes, OtherSizes} and {{owners | homes, key(), Size}, Node, Node, ...}
-define(TABLE, ?MODULE).
%% the local member of each ring, by key()
-define(MEMBERS, barrel_p2p_ring_members).
%% `true' for each {key(), Size, Partition} whose tenure this node holds
-define(HELD, barrel_p2p_ring_held).
-define(MAX_NAME_BYTES, 1024).
-define(MAX_SIZE, 8192).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Whether a term can name a ring: it has at most 1 KiB encoded.
-spec is_name(term()) -> boolean().
is_name(Name) ->
    not barrel_p2p_term:is_larger(Name, ?MAX_NAME_BYTES) andalso byte_size(key(Name)) =< ?MAX_NAME_BYTES.

%% @doc Returns the rings that have a reachable member.
-spec list() -> [info()].
list() ->
    [
        #{name => barrel_p2p_canonical:decode_name(Key), partitions => Size, nodes => Nodes, other_sizes => Others}
     || {{ring, Key}, Size, Nodes, Others} <- lists:sort(barrel_p2p_ets:select(?TABLE, [{{{ring, '_'}, '_', '_', '_'}, [], ['$_']}]))
    ].

%% @doc Returns the number of partitions of a ring, and the nodes among which they are divided.
-spec find(Name :: term()) -> {ok, Size :: pos_integer(), [node()]} | error.
find(Name) ->
    case barrel_p2p_ets:lookup(?TABLE, {ring, key(Name)}) of
        [{_, Size, Nodes, _}] -> {ok, Size, Nodes};
        [] -> error
    end.

%% @doc Returns the nodes of a ring, or none if it does not exist.
-spec list_nodes(Name :: term()) -> [node()].
list_nodes(Name) ->
    case find(Name) of
        {ok, _Size, Nodes} -> Nodes;
        error -> []
    end.

%% @doc Returns the node of a partition, or `undefined' if the ring has no node or another size.
-spec owner(Name :: term(), Size :: pos_integer(), barrel_p2p_ring_rendezvous:partition()) -> node() | undefined.
owner(Name, Size, Partition) ->
    read_node({owners, key(Name), Size}, Partition).

%% @doc Like {@link owner/3}, as if no member declined the partition.
-spec home(Name :: term(), Size :: pos_integer(), barrel_p2p_ring_rendezvous:partition()) -> node() | undefined.
home(Name, Size, Partition) ->
    read_node({homes, key(Name), Size}, Partition).

read_node(Row, Partition) ->
    try
        ets:lookup_element(?TABLE, Row, Partition + 2)
    catch
        error:badarg -> undefined
    end.

%% @doc Whether this node has the right to run the child of a partition.
-spec is_held(Name :: term(), Size :: pos_integer(), barrel_p2p_ring_rendezvous:partition()) -> boolean().
is_held(Name, Size, Partition) ->
    barrel_p2p_rows:get(?HELD, {key(Name), Size, Partition}) =:= true.

%% @private
-spec set_held(Name :: term(), Size :: pos_integer(), barrel_p2p_ring_rendezvous:partition(), IsHeld :: boolean()) -> ok.
set_held(Name, Size, Partition, true) -> barrel_p2p_rows:put(?HELD, {key(Name), Size, Partition}, true);
set_held(Name, Size, Partition, false) -> barrel_p2p_rows:remove(?HELD, {key(Name), Size, Partition}).

%% @doc Makes the caller the member of a ring on this node, until it exits.
-spec enter(Name :: term(), Size :: pos_integer()) -> ok | {error, {already_started, pid()} | not_started}.
enter(Name, Size) ->
    case barrel_p2p_rows:register(?MEMBERS, key(Name), #{size => Size}) of
        ok -> gen_server:cast(?MODULE, {member, key(Name)});
        {error, _} = Error -> Error
    end.

%% @doc Gives up the caller's partitions. It stays a member, so that the size of the ring holds while its children stop.
-spec withdraw(Name :: term()) -> ok.
withdraw(Name) ->
    update_member(key(Name), fun(Row) -> Row#{stopping => true} end).

%% @doc Sets the partitions that the caller gets only if all members decline them.
-spec decline(Name :: term(), [barrel_p2p_ring_rendezvous:partition()]) -> ok.
decline(Name, Partitions) ->
    update_member(key(Name), fun(#{size := Size} = Row) -> Row#{declined => barrel_p2p_ring_rendezvous:to_bitmap(Size, Partitions)} end).

%% The caller writes the row, so that a restart of the server loses no change.
update_member(Key, Update) ->
    case barrel_p2p_rows:get(?MEMBERS, Key) of
        #{pid := Pid} = Row when Pid =:= self() -> barrel_p2p_rows:put(?MEMBERS, Key, Update(Row));
        _ -> ok
    end,
    gen_server:cast(?MODULE, {member, Key}).

%% @private
-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @private
-spec create_table() -> ok.
create_table() ->
    ?TABLE = ets:new(?TABLE, [named_table, public, {read_concurrency, true}]),
    ok = barrel_p2p_rows:create(?HELD),
    barrel_p2p_rows:create(?MEMBERS).

%% @private
-spec is_used() -> boolean().
is_used() ->
    barrel_p2p_rows:list(?MEMBERS) =/= [].

key(Name) ->
    barrel_p2p_canonical:encode(Name).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    ok = barrel_p2p_coordination:add_server(?MODULE),
    {ok, Subscription, _Monitor} = barrel_p2p_entries:subscribe(barrel_p2p_entries:space(rings, <<>>), []),
    Rings = [Key || [Key] <- ets:match(?TABLE, {{ring, '$1'}, '_', '_', '_'})],
    Known = Rings ++ [Key || {Key, _} <- barrel_p2p_rows:list(?MEMBERS)],
    %% the snapshot was sent before the reply
    receive
        {barrel_p2p_entries, Snapshot} -> {ok, apply_update(Snapshot, Known, #state{subscription = Subscription})}
    end.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, {error, unknown_call}, #state{}}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast({member, Key}, State) ->
    {noreply, update_ring(Key, State)};
handle_cast(refresh, #state{own = Own} = State) ->
    {noreply, lists:foldl(fun update_ring/2, State, maps:keys(Own))};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({barrel_p2p_entries, Update}, State) ->
    {noreply, apply_update(Update, [], State)};
handle_info({{member_down, Key}, _Monitor, process, Pid, _Reason}, State) ->
    case barrel_p2p_rows:get(?MEMBERS, Key) of
        #{pid := Pid} = Row -> barrel_p2p_rows:remove(?MEMBERS, Key, Row);
        _ -> ok
    end,
    {noreply, update_ring(Key, State)};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%%%===================================================================
%%% Members
%%%===================================================================

apply_update(Update, Further, #state{subscription = Subscription, remote = Remote} = State) ->
    {Keys, Applied} = lists:mapfoldl(fun apply_event/2, State, barrel_p2p_entries:to_events(Update, fun() -> maps:keys(Remote) end)),
    ok = barrel_p2p_entries:ack(Subscription),
    lists:foldl(fun update_ring/2, Applied, lists:usort(lists:append([Further | Keys]))).

apply_event({remove, Node, Id}, #state{remote = Remote} = State) ->
    case maps:take({Node, Id}, Remote) of
        {Key, Rest} -> {[Key], set_member(Key, Node, undefined, State#state{remote = Rest})};
        error -> {[], State}
    end;
apply_event({put, Node, Id, Value}, Before) ->
    {Removed, #state{remote = Remote} = State} = apply_event({remove, Node, Id}, Before),
    case barrel_p2p_term:decode(Value) of
        {ok, {Key, #{size := Size, status := _, since := Since} = Member}} when
            is_binary(Key), is_integer(Size), Size > 0, Size =< ?MAX_SIZE, is_integer(Since)
        ->
            {[Key | Removed], set_member(Key, Node, Member, State#state{remote = Remote#{{Node, Id} => Key}})};
        _ ->
            {Removed, State}
    end;
apply_event({broadcast, _}, State) ->
    {[], State}.

set_member(Key, Node, Member, #state{members = Members} = State) ->
    Others = maps:remove(Node, maps:get(Key, Members, #{})),
    case maps:merge(Others, maps:from_list([{Node, Member} || Member =/= undefined])) of
        Empty when map_size(Empty) =:= 0 -> State#state{members = maps:remove(Key, Members)};
        All -> State#state{members = Members#{Key => All}}
    end.

update_ring(Key, #state{members = Members} = Before) ->
    Row = barrel_p2p_rows:get(?MEMBERS, Key),
    Others = maps:get(Key, Members, #{}),
    Own = own_member(Key, Row, Others),
    Owners =
        case Own of
            undefined -> write_ring(Key, Others);
            _ -> write_ring(Key, Others#{node() => Own})
        end,
    ok = notify_member(Row, Owners),
    publish(Key, Row, Own, Before).

notify_member(#{pid := Pid}, Owners) ->
    Pid ! {?MODULE, [Partition || {Partition, Node} <- Owners, Node =:= node()]},
    ok;
notify_member(undefined, _Owners) ->
    ok.

own_member(Key, #{} = Row, Others) ->
    case barrel_p2p_lifecycle:can_work() of
        true ->
            Since = ensure_since(Key, Row, Others),
            (maps:with([size, declined], Row))#{status => own_status(Row), since => Since};
        false ->
            undefined
    end;
own_member(_Key, undefined, _Others) ->
    undefined.

ensure_since(_Key, #{since := Since}, _Others) ->
    Since;
ensure_since(Key, Row, Others) ->
    Since = barrel_p2p_voter_roster:since(barrel_p2p_clock:now(microsecond), maps:values(Others)),
    ok = barrel_p2p_rows:replace(?MEMBERS, Key, Row, Row#{since => Since}),
    Since.

own_status(#{stopping := _}) -> stopping;
own_status(#{}) -> barrel_p2p_ring_disk_health:adjust_status(barrel_p2p_coordination:status()).

publish(Key, undefined, _Own, #state{subscription = Subscription, own = Own} = State) ->
    _ = [barrel_p2p_entries:remove(Subscription, [Id]) || #{Key := {_, Id, _}} <- [Own]],
    State#state{own = maps:remove(Key, Own)};
publish(Key, #{pid := Pid}, Member, #state{subscription = Subscription, own = Own} = State) ->
    {Watched, Id, Published} = maps:get(Key, Own, {undefined, erlang:unique_integer([positive]), undefined}),
    _ = Watched =:= Pid orelse erlang:monitor(process, Pid, [{tag, {member_down, Key}}]),
    ok =
        case Member of
            Published -> ok;
            undefined -> barrel_p2p_entries:remove(Subscription, [Id]);
            _ -> barrel_p2p_entries:set(Subscription, [{Id, {Key, Member}}])
        end,
    State#state{own = Own#{Key => {Pid, Id, Member}}}.

%% Returns the owners.
write_ring(Key, Members) ->
    Before = [Size || {_, Size, _, _} <- ets:lookup(?TABLE, {ring, Key})],
    case barrel_p2p_ring_rendezvous:settle(Members) of
        {Size, Nodes, OtherSizes} ->
            Homes = find_homes(Key, Size, Nodes),
            Owners = barrel_p2p_ring_rendezvous:divert(Size, Homes, Members),
            Rows = [list_to_tuple([{Kind, Key, Size} | All]) || {Kind, All} <- [{homes, Homes}, {owners, Owners}]],
            true = ets:insert(?TABLE, [{{ring, Key}, Size, Nodes, OtherSizes} | Rows]),
            _ = [ets:delete(?TABLE, {Kind, Key, Old}) || Old <- Before, Old =/= Size, Kind <- [homes, owners]],
            lists:zip(lists:seq(0, length(Owners) - 1), Owners);
        none ->
            _ = [ets:delete(?TABLE, Row) || Old <- Before, Row <- [{ring, Key}, {homes, Key, Old}, {owners, Key, Old}]],
            []
    end.

%% Balancing hashes each partition with each node, so it is repeated only if they have changed.
find_homes(Key, Size, Nodes) ->
    case {ets:lookup(?TABLE, {ring, Key}), ets:lookup(?TABLE, {homes, Key, Size})} of
        {[{_, Size, Nodes, _}], [Homes]} -> tl(tuple_to_list(Homes));
        _ -> barrel_p2p_ring_rendezvous:balance(Size, Nodes)
    end.
