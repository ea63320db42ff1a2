%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The Erlang client of the gossip node, the Rust state machine that holds members, services and maps.
%%%
%%% The process `barrel_p2p_gossip' starts the gossip node when an endpoint opens, passes writes to it and takes
%%% its events. This module has the requests to that process, and handles what concerns members and joins. It is
%%% the only writer of {@link barrel_p2p_directory}. The loop of the process is {@link barrel_p2p_dispatcher},
%%% which applies the other events and each {@type output()}.
%%%
%%% The process must not block: other nodes consider this node dead if its events are not taken for
%%% `drain_timeout_ms'. Work that may block runs in spawned processes.
%%%
%%% If this VM is not distributed, or is only a client, a standalone gossip node without an endpoint
%%% serves it, so that local services and maps still work.
%%%
%%% The gossip node restarts with empty stores when it fails and when this process restarts. This process
%%% then rejoins the previous members.
-module(barrel_p2p_gossip).

%% API
-export([join/1, join_and_notify/1, join_found/1, join_connected/1]).
-export([leave/0, forget/1]).
-export([members/0, views/0, find_views/0, sync_lags/0, refusals/0]).
-export([write/1, request_write/3, request_handle/2, run_async/1]).
-export([announce/1, retry_services/0, follow/1, map_synced/0]).
-export([check_token/1, end_refusal/0]).
%% Internal: run in the process
-export([remove_member/3, join_contacts/1, join_all/2, search_cluster/1]).
-export([new/0, start/1, handle_call/3, handle_cast/2, handle_info/2]).
-export([take_events/1, handle_event/2, expire_unconfirmed/1, take_outputs/1]).

-type contact() :: node() | {node(), {inet:hostname() | inet:ip_address(), inet:port_number()}}.
%% `restarted': the gossip node is new or absent, and has no services, entries or open maps. `LastSeen' is when
%% another member was last up, in monotonic milliseconds.
-type output() :: {restarted, LastSeen :: integer() | undefined} | barrel_p2p_lifecycle_machine:effect().
-export_type([refusal/0, contact/0, state/0, output/0]).

-type refusal() :: member | contender | own_name | remote_names | broadcast | forward.

-record(state, {
    handle :: barrel_p2p_nif:node_handle() | undefined,
    %% the gossip node has no endpoint
    standalone = false :: boolean(),
    %% monitors net_kernel after the endpoint closed, to detect the end of distribution
    net_kernel :: reference() | undefined,
    %% timer of the next attempt to start the gossip node
    retry :: reference() | undefined,
    %% the callers of writes in flight, by write id
    writes = #{} :: #{non_neg_integer() => gen_server:from()},
    last_id = 0 :: non_neg_integer(),
    %% processes that are notified of the outcome of a join
    joiners = #{} :: #{Name :: binary() => [pid()]},
    %% pending joins from `join_connected/1'
    connected = #{} :: #{Name :: binary() => []},
    %% the addresses of contacts that were given with one
    contacts = #{} :: #{binary() => {inet:hostname() | inet:ip_address(), inet:port_number()}},
    %% the contacts for which no dial has begun since a join gave a new address, or began to wait
    untried = #{} :: #{Name :: binary() => []},
    %% the up events sent to subscribers, and whether the current gossip node has confirmed each
    present = #{} :: #{{node_up | peer_up, node()} => boolean()},
    %% when another member was last up, in monotonic milliseconds; set by down events and restarts
    last_seen :: integer() | undefined,
    %% the last members that have left the directory and may still run
    former = [] :: [contact()],
    %% the last nodes that were logged as refused for their mode; they keep trying
    in_other_mode = [] :: [Name :: binary()],
    %% newest first
    outputs = [] :: [output()]
}).

-opaque state() :: #state{}.

%% Events taken at a time. Other messages are handled between batches.
-define(MAX_BATCH, 500).
%% More than the shells that a team starts by mistake.
-define(MAX_IN_OTHER_MODE, 100).
%% How many previous members a restarted gossip node tries to join. One success is enough.
-define(MAX_REJOINS, 8).
%% Time between two attempts to start the gossip node while the system refuses its threads.
-define(RETRY_START_MS, 1000).
%% Timeout for queries to the gossip thread, which never blocks.
-define(REPLY_TIMEOUT_MS, 5000).
%% The id of the query for the remembered members. The ids of writes begin at 1.
-define(REMEMBERED_ID, 0).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Starts to join through a contact. The outcome is reported by events.
-spec join(contact()) -> ok | {error, not_listening | busy}.
join(Contact) ->
    gen_server:call(?MODULE, {join, Contact, []}).

%% @doc Like {@link join/1}. If the join succeeds, the caller gets `{contact_joined, Node}' once the
%% contact's members and services are in the tables. It gets `{join_failed, Node, Reason}' for each
%% failure, except that of a dial which began earlier and was not answered.
-spec join_and_notify(contact()) -> ok | {error, not_listening | busy}.
join_and_notify(Contact) ->
    gen_server:call(?MODULE, {join, Contact, [self()]}).

%% @doc Like {@link join_and_notify/1}, unless this node has left its cluster.
-spec join_found(node()) -> ok | {error, left | not_listening | busy}.
join_found(Node) ->
    gen_server:call(?MODULE, {join_found, Node}).

%% @doc Joins a node that is connected by distribution. Returns `left' if this node has left its cluster;
%% only {@link join/1} rejoins then. It is not a failure if the peer has no gossip node or has left.
-spec join_connected(contact()) -> ok | {error, left | not_listening | busy}.
join_connected(Contact) ->
    gen_server:call(?MODULE, {join_connected, Contact}).

-spec leave() -> ok | {error, not_listening | busy}.
leave() ->
    ok = barrel_p2p_entries:flush_broadcasts(),
    gen_server:call(?MODULE, leave).

%% @doc Makes all members forget an unreachable member.
-spec forget(node()) -> ok | {error, barrel_p2p_nif:write_error() | closed | not_listening}.
forget(Node) ->
    Name = atom_to_binary(Node, utf8),
    write(fun(Handle, Id) -> barrel_p2p_nif:gossip_forget(Handle, Id, Name) end).

%% @doc Returns the live members including this node, sorted.
-spec members() -> [node()].
members() ->
    lists:usort([node() | barrel_p2p_directory:members()]).

%% @doc Returns the active and the passive view. Both are empty if the gossip node does not reply.
-spec views() -> {Active :: [node()], Passive :: [node()]}.
views() ->
    case find_views() of
        {ok, Views} -> Views;
        {error, _} -> {[], []}
    end.

%% @doc Like {@link views/0}, but returns an error if the gossip node does not reply.
-spec find_views() -> {ok, {Active :: [node()], Passive :: [node()]}} | {error, busy | closed | timeout}.
find_views() ->
    case barrel_p2p_endpoint:request(fun barrel_p2p_nif:gossip_views/2, ?REPLY_TIMEOUT_MS) of
        {ok, {views, _, Active, Passive}} -> {ok, {nodes_of(Active), nodes_of(Passive)}};
        {error, _} = Error -> Error
    end.

%% @doc Returns the milliseconds since each store was last found equal to that of another node. For maps
%% it is the maximum over all maps. A store that was never found equal is omitted.
-spec sync_lags() -> #{members | services | maps => Ms :: non_neg_integer()}.
sync_lags() ->
    case barrel_p2p_endpoint:request(fun barrel_p2p_nif:gossip_sync_lags/2, ?REPLY_TIMEOUT_MS) of
        {ok, {sync_lags, _, Lags}} -> maps:from_list(lists:sort(Lags));
        {error, _} -> #{}
    end.

%% @doc Returns what the limits of the gossip node have refused or dropped in the last minute.
-spec refusals() -> [refusal()].
refusals() ->
    case barrel_p2p_endpoint:request(fun barrel_p2p_nif:gossip_refusals/2, ?REPLY_TIMEOUT_MS) of
        {ok, {refusals, _, Refusals}} -> Refusals;
        {error, _} -> []
    end.

%% @doc Runs a write in the gossip node and returns after the events that it caused have been handled.
%% `Fun' gets the node handle and the write id.
-spec write(fun((barrel_p2p_nif:node_handle(), Id :: non_neg_integer()) -> ok | {error, busy | closed})) ->
    ok
    | {ok | more | sorted, Answer :: term()}
    | {error, closed | not_listening | barrel_p2p_nif:write_error()}.
write(Fun) ->
    gen_server:call(?MODULE, {write, Fun}, infinity).

%% @doc Asynchronous {@link write/1}. The reply is a message for `gen_server:check_response/3'. After
%% `closed' or `not_listening' the write may be lost.
-spec request_write(Fun, Label, gen_server:request_id_collection()) -> gen_server:request_id_collection() when
    Fun :: fun((barrel_p2p_nif:node_handle(), Id :: non_neg_integer()) -> ok | {error, busy | closed | bad_goal}),
    Label :: term().
request_write(Fun, Label, Requests) ->
    gen_server:send_request(?MODULE, {write, Fun}, Label, Requests).

%% @doc Like {@link request_write/3}, with the reply `{ok, member | standalone, Handle}' or
%% `{error, not_listening}'. The handle is that of the gossip node until the next output `restarted'.
-spec request_handle(Label :: term(), gen_server:request_id_collection()) -> gen_server:request_id_collection().
request_handle(Label, Requests) ->
    gen_server:send_request(?MODULE, handle, Label, Requests).

%% @doc Makes the hidden services visible that now fit the atom budget.
-spec retry_services() -> ok.
retry_services() ->
    gen_server:cast(?MODULE, retry_services).

%% @doc Sets the addresses in the member record of this node.
-spec announce(barrel_p2p_addresses:choice()) -> ok.
announce(Choice) ->
    gen_server:cast(?MODULE, {announce, Choice}).

%% @doc Resumes forwarding the changes of a map to its process.
-spec follow(Map :: non_neg_integer()) -> ok.
follow(Map) ->
    gen_server:cast(?MODULE, {follow, Map}).

%% @doc Reports that a map has had its first sync.
-spec map_synced() -> ok.
map_synced() ->
    gen_server:cast(?MODULE, map_synced).

%% @doc Applies the state of this node's token, asynchronously.
-spec check_token(barrel_p2p_token:clock()) -> ok.
check_token(Clock) ->
    gen_server:cast(?MODULE, {check_token, Clock}).

%% @doc Reports that no member is left that could admit this node.
-spec end_refusal() -> ok.
end_refusal() ->
    gen_server:cast(?MODULE, end_refusal).

%% @doc Calls `Fun' with the node handle, asynchronously. The result is ignored.
-spec run_async(fun((barrel_p2p_nif:node_handle()) -> ok | {error, busy | closed})) -> ok.
run_async(Fun) ->
    gen_server:cast(?MODULE, {run_async, Fun}).

%%%===================================================================
%%% The process
%%%===================================================================

%% @private Returns the state of a process that has just started.
-spec new() -> state().
new() ->
    ok = barrel_p2p_endpoint:add_listener(?MODULE),
    %% after a restart of this process the table still lists the members, but the neighbours are unknown
    Present = maps:from_keys([{node_up, Node} || Node <- barrel_p2p_directory:members()], false),
    ok = barrel_p2p_lifecycle:set_driver(self()),
    Started = update_lifecycle(started, update_contacts(#state{present = Present})),
    lists:foldl(fun update_lifecycle/2, Started, maps:keys(Present) ++ list_first_dials()).

%% The start of the application may return before these dials begin, and a lookup must wait for them.
list_first_dials() ->
    case barrel_p2p_endpoint:name(undefined) of
        undefined -> [];
        Own -> [{dialling, Node, stranger} || Node <- barrel_p2p_contacts:names(), Node =/= Own]
    end.

%% @private Starts the gossip node of the open endpoint, or a standalone one.
-spec start(state()) -> state().
start(State) ->
    start_gossip(barrel_p2p_endpoint:handle(), State).

%% @private Returns the outputs since the last call, oldest first.
-spec take_outputs(state()) -> {[output()], state()}.
take_outputs(#state{outputs = Outputs} = State) ->
    {lists:reverse(Outputs), State#state{outputs = []}}.

output(Output, #state{outputs = Outputs} = State) ->
    State#state{outputs = [Output | Outputs]}.

update_lifecycle(Event, State) ->
    lists:foldl(fun output/2, State, barrel_p2p_lifecycle:handle_event(Event)).

update_contacts(State) ->
    update_lifecycle({configured, barrel_p2p_lifecycle:configured_contacts()}, State).

note_dial(Name, ok, State) -> update_lifecycle({dialling, node_of(Name), standing(Name)}, State);
note_dial(_Name, {error, _}, State) -> State.

note_request(ok, State) -> update_lifecycle({join, accepted}, State);
note_request({error, _}, State) -> update_lifecycle({join, refused}, State).

standing(Name) ->
    case barrel_p2p_directory:is_member(node_of(Name)) of
        true -> member;
        false -> stranger
    end.

has_left() ->
    barrel_p2p_lifecycle:left() =/= false.

%% @private
-spec handle_call(term(), gen_server:from(), state()) -> {reply, term(), state()} | {noreply, state()}.
handle_call({join, _Contact, _Joiners}, _From, #state{standalone = true} = State) ->
    {reply, {error, not_listening}, State};
handle_call({join, Contact, Joiners}, _From, State) ->
    {Name, Known} = remember_contact(Contact, State),
    Answer = with_handle(State, fun(Handle) -> barrel_p2p_nif:gossip_join(Handle, Name) end),
    Noted = note_request(Answer, note_dial(Name, Answer, Known)),
    {reply, Answer, add_joiners(Name, Joiners, Noted)};
handle_call({Join, Contact}, {Caller, _} = From, #state{connected = Connected} = State) when
    Join =:= join_found; Join =:= join_connected
->
    case {has_left(), Join} of
        {true, _} ->
            {reply, {error, left}, State};
        {false, join_found} ->
            handle_call({join, Contact, [Caller]}, From, State);
        {false, join_connected} ->
            Name = atom_to_binary(barrel_p2p_contacts:name(Contact), utf8),
            handle_call({join, Contact, []}, From, State#state{connected = Connected#{Name => []}})
    end;
handle_call(leave, _From, #state{standalone = Standalone} = State) ->
    case with_handle(State, fun barrel_p2p_nif:gossip_leave/1) of
        ok when not Standalone -> {reply, ok, update_lifecycle(leave, State)};
        Answer -> {reply, Answer, State}
    end;
handle_call(handle, _From, #state{standalone = true} = State) ->
    {reply, with_handle(State, fun(Handle) -> {ok, standalone, Handle} end), State};
handle_call(handle, _From, State) ->
    {reply, with_handle(State, fun(Handle) -> {ok, member, Handle} end), State};
handle_call({write, Fun}, From, #state{writes = Writes, last_id = LastId} = State) ->
    Id = LastId + 1,
    case with_handle(State, fun(Handle) -> Fun(Handle, Id) end) of
        ok -> {noreply, State#state{writes = Writes#{Id => From}, last_id = Id}};
        {error, _} = Error -> {reply, Error, State}
    end;
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

%% @private
-spec handle_cast(term(), state()) -> state().
handle_cast({endpoint, opened}, State) ->
    start(State);
handle_cast({endpoint, closed}, #state{standalone = true, handle = Handle} = State) when Handle =/= undefined ->
    %% no endpoint closes a standalone gossip node, and it may have the file open
    ok = barrel_p2p_nif:node_close(Handle, 0),
    handle_cast({endpoint, closed}, State#state{handle = undefined});
handle_cast({endpoint, closed}, State) ->
    ok = barrel_p2p_dist_ctrl:wake_all(),
    %% node() changes only when net_kernel has exited
    update_lifecycle(closed, State#state{handle = undefined, net_kernel = erlang:monitor(process, net_kernel)});
handle_cast({endpoint, failed}, State) ->
    ok = barrel_p2p_dist_ctrl:wake_all(),
    reply_to_writers({error, not_listening}, State);
handle_cast({run_async, Fun}, State) ->
    _ = with_handle(State, Fun),
    State;
handle_cast({announce, #{announced := Addresses, outside := Outside}}, #state{standalone = false} = State) ->
    _ = with_handle(State, fun(Handle) ->
        barrel_p2p_nif:gossip_addresses(Handle, Addresses, Outside, barrel_p2p_flags:is_hidden())
    end),
    State;
handle_cast({announce, _WithoutEndpoint}, State) ->
    State;
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    State.

%% @private Returns `events' if the message says that the gossip node has new events.
-spec handle_info(term(), state()) -> {ok, state()} | events.
handle_info({'DOWN', Monitor, process, _Pid, _Reason}, #state{net_kernel = Monitor} = State) ->
    {ok, start(State#state{net_kernel = undefined})};
handle_info({barrel_p2p, Handle, events}, #state{handle = Handle}) ->
    events;
handle_info({timeout, Timer, start_gossip}, #state{retry = Timer} = State) ->
    case barrel_p2p_endpoint:handle() of
        {ok, _} = Open -> {ok, start_gossip(Open, State)};
        %% `opened' starts the gossip node
        {error, closed} -> {ok, State}
    end;
handle_info({barrel_p2p, Handle, {dial_info, Id, Name}}, #state{handle = Handle, contacts = Contacts} = State) ->
    ok = barrel_p2p_dial:reply_to_gossip(Handle, Id, Name, maps:find(Name, Contacts)),
    {ok, State#state{untried = maps:remove(Name, State#state.untried)}};
handle_info({barrel_p2p, Handle, addresses}, #state{handle = Handle} = State) ->
    ok = barrel_p2p_addresses:request_refresh(),
    {ok, State};
handle_info({barrel_p2p, _FormerHandle, _Event}, State) ->
    {ok, State};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {ok, State}.

%%%===================================================================
%%% Starting the gossip node
%%%===================================================================

%% The dialyzer of OTP 29 objects to comparing a handle with a field that may be `undefined'.
-dialyzer({no_opaque, start_gossip/2}).
start_gossip({ok, Handle}, #state{handle = Handle} = State) ->
    State;
start_gossip({ok, Handle}, #state{standalone = true, handle = Standalone} = State) when Standalone =/= undefined ->
    case barrel_p2p_endpoint:name(undefined) of
        %% a client is not a member
        undefined ->
            State;
        _ ->
            %% close the standalone node first: both use the same file
            ok = barrel_p2p_nif:node_close(Standalone, 0),
            start_gossip({ok, Handle}, State#state{handle = undefined, standalone = false})
    end;
start_gossip({ok, Handle}, State) ->
    case barrel_p2p_nif:gossip_start(Handle, gossip_options(member)) of
        ok ->
            ok = barrel_p2p_addresses:request_refresh(),
            rejoin(set_handle(Handle, State#state{retry = undefined}));
        %% a client is not a member
        {error, closed} ->
            start_standalone(State);
        {error, Reason} ->
            Remedy = "raise the limit of threads (pids.max, TasksMax, ulimit -u); the node retries by itself",
            _ = State#state.retry =:= undefined andalso
                barrel_p2p_log:report(error, "the gossip cannot be started", #{reason => Reason, remedy => Remedy}),
            ok = clear_directory(),
            set_handle(undefined, State#state{retry = erlang:start_timer(?RETRY_START_MS, self(), start_gossip)})
    end;
start_gossip({error, closed}, #state{standalone = true, handle = Standalone} = State) when Standalone =/= undefined ->
    State;
start_gossip({error, closed}, State) ->
    start_standalone(State).

start_standalone(State) ->
    ok = clear_directory(),
    {ok, Handle} = barrel_p2p_nif:node_alone(own_name(), self()),
    ok = barrel_p2p_nif:gossip_start(Handle, gossip_options(standalone)),
    Started = set_handle(Handle, State),
    update_lifecycle({remembered, []}, expire_unconfirmed(Started#state{standalone = true})).

clear_directory() ->
    ok = barrel_p2p_directory:clear(),
    barrel_p2p_deaths:notify(cleared).

set_handle(Handle, State) ->
    handle_restart(State#state{handle = Handle, standalone = false}).

%% Handles the loss of the gossip node's state. Pending writes may be lost and get `{error, closed}', in order.
handle_restart(#state{present = Present} = State) ->
    ok = barrel_p2p_dist_ctrl:wake_all(),
    LastSeen =
        case lists:keymember(node_up, 1, maps:keys(Present)) of
            true -> erlang:monotonic_time(millisecond);
            false -> State#state.last_seen
        end,
    Replied = reply_to_writers({error, closed}, State),
    output({restarted, LastSeen}, Replied#state{last_seen = LastSeen, present = maps:map(fun(_Up, _) -> false end, Present)}).

reply_to_writers(Answer, #state{writes = Writes} = State) ->
    lists:foreach(fun({_Id, From}) -> gen_server:reply(From, Answer) end, lists:sort(maps:to_list(Writes))),
    State#state{writes = #{}}.

%% A restarted gossip node knows no members, so it joins the previous ones. If this node had left, the new
%% gossip node must leave too, or it would accept joins.
rejoin(#state{handle = Handle, joiners = Joiners} = State) ->
    _ = barrel_p2p_nif:gossip_remembered(Handle, ?REMEMBERED_ID),
    Known = barrel_p2p_directory:contacts(?MAX_REJOINS),
    ok = clear_directory(),
    case has_left() of
        true ->
            _ = barrel_p2p_nif:gossip_leave(Handle),
            State;
        false ->
            lists:foldl(fun join_contact/2, State, barrel_p2p_contacts:named() ++ nodes_of(maps:keys(Joiners)) ++ Known)
    end.

%% @private Dials the contacts, and the members that this node has known.
-spec search_cluster(state()) -> state().
search_cluster(#state{former = Former} = State) ->
    Known = lists:sublist(barrel_p2p_directory:contacts(?MAX_REJOINS) ++ Former, ?MAX_REJOINS),
    Names = lists:map(fun barrel_p2p_contacts:name/1, Known),
    Dialling = join_all(Known ++ barrel_p2p_contacts:named(), update_contacts(State)),
    update_lifecycle({remembered, Names}, Dialling).

%% @private Dials the named contacts that are no members.
-spec join_contacts(state()) -> state().
join_contacts(State) ->
    IsMissing = fun(Contact) -> not barrel_p2p_directory:is_member(barrel_p2p_contacts:name(Contact)) end,
    join_all(lists:filter(IsMissing, barrel_p2p_contacts:named()), State).

%% @private Dials these contacts, unless this node has left.
-spec join_all([contact()], state()) -> state().
join_all(Contacts, #state{handle = Handle, standalone = Standalone} = State) ->
    case Handle =:= undefined orelse Standalone orelse has_left() of
        true -> State;
        false -> lists:foldl(fun join_contact/2, State, Contacts)
    end.

%% @private Applies the event `member_gone'.
-spec remove_member(node(), barrel_p2p_remembered:fate(), state()) -> state().
remove_member(Node, Fate, #state{former = Former} = State) ->
    Record = barrel_p2p_directory:lookup(Node),
    ok = barrel_p2p_directory:delete(Node, Fate),
    ok = barrel_p2p_deaths:notify({gone, atom_to_binary(Node)}),
    ok = barrel_p2p_dist_ctrl:wake(Node),
    case Record of
        {ok, #{addresses := [Address | _]}} when Fate =/= gone ->
            Others = lists:keydelete(Node, 1, Former),
            State#state{former = lists:sublist([{Node, Address} | Others], ?MAX_REJOINS)};
        _ ->
            State
    end.

join_contact(Contact, #state{handle = Handle} = State) ->
    {Name, Known} = remember_contact(Contact, State),
    %% a node can be its own contact if all nodes share one configuration
    case Name =:= own_name() of
        true -> Known;
        false -> note_dial(Name, barrel_p2p_nif:gossip_join(Handle, Name), Known)
    end.

gossip_options(Kind) ->
    (barrel_p2p_settings:gossip_options(Kind))#{
        addresses =>
            case Kind of
                member -> barrel_p2p_addresses:initial();
                standalone -> []
            end,
        hidden => barrel_p2p_flags:is_hidden(),
        mode => barrel_p2p_config:get(mode),
        owner => self(),
        contacts => [atom_to_binary(Node, utf8) || Node <- barrel_p2p_contacts:names()]
    }.

remember_contact({Node, Address}, #state{contacts = Contacts, untried = Untried} = State) ->
    Name = atom_to_binary(Node, utf8),
    New = maps:from_keys([Name || maps:find(Name, Contacts) =/= {ok, Address}], []),
    {Name, State#state{contacts = Contacts#{Name => Address}, untried = maps:merge(Untried, New)}};
remember_contact(Node, State) ->
    {atom_to_binary(Node, utf8), State}.

%% Also drops joiners that have exited.
add_joiners(_Name, [], State) ->
    State;
add_joiners(Name, Joiners, #state{joiners = Old, untried = Untried} = State) ->
    Waiting = maps:map(fun(_, Pids) -> lists:filter(fun is_process_alive/1, Pids) end, Old),
    All = Waiting#{Name => Joiners ++ maps:get(Name, Waiting, [])},
    State#state{
        joiners = maps:filter(fun(_, Pids) -> Pids =/= [] end, All),
        untried = Untried#{Name => []}
    }.

notify_joiners(Name, Message, #state{joiners = Joiners}) ->
    lists:foreach(fun(Pid) -> Pid ! Message end, maps:get(Name, Joiners, [])).

own_name() ->
    atom_to_binary(node(), utf8).

with_handle(#state{handle = undefined}, _Fun) ->
    {error, not_listening};
with_handle(#state{handle = Handle}, Fun) ->
    case Fun(Handle) of
        {error, closed} -> {error, not_listening};
        Answer -> Answer
    end.

%%%===================================================================
%%% Events
%%%===================================================================

%% @private Returns the next batch of events. The gossip node reports new events only after this has returned `[]'.
-spec take_events(state()) -> [barrel_p2p_nif:gossip_event()].
take_events(#state{handle = undefined}) ->
    [];
take_events(#state{handle = Handle}) ->
    case barrel_p2p_nif:gossip_take(Handle, ?MAX_BATCH) of
        {error, closed} -> [];
        Events -> Events
    end.

%% @private Applies an event about members, joins or writes, and ignores all others.
-spec handle_event(barrel_p2p_nif:gossip_event(), state()) -> state().
handle_event(restarted, State) ->
    rejoin(update_lifecycle(restarted, handle_restart(State)));
handle_event({written, ?REMEMBERED_ID, {ok, Names}}, State) ->
    update_lifecycle({remembered, nodes_of(Names)}, State);
handle_event(services_complete, State) ->
    update_lifecycle(services_complete, State);
handle_event({written, Id, Result}, #state{writes = Writes} = State) ->
    case maps:take(Id, Writes) of
        {From, Rest} ->
            gen_server:reply(From, Result),
            State#state{writes = Rest};
        error ->
            State
    end;
handle_event({member, Name, #{reachable := Reachable} = Known}, State) ->
    Status =
        case Reachable of
            true -> up;
            false -> unreachable
        end,
    Record = maps:with([key, addresses, incarnation, endpoint_incarnation, hidden, token], Known),
    ok = put_member(node_of(Name), Record#{status => Status}),
    State;
handle_event({reported_dead, Name, Incarnation}, State) ->
    ok = barrel_p2p_dist_watch:handle_death_report(node_of(Name), Incarnation),
    State;
handle_event({sign, Sign, Run}, State) ->
    ok = barrel_p2p_deaths:handle_sign(Sign, Run),
    State;
handle_event({questioned, Name}, State) ->
    case node_of(Name) of
        Node when Node =:= node() -> ok = barrel_p2p_dist_ctrl:wake_all();
        Node -> ok = barrel_p2p_dist_ctrl:wake(Node)
    end,
    State;
handle_event({node_up, Name}, State) ->
    Up = {node_up, node_of(Name)},
    notify_up(Up, update_lifecycle(Up, State));
handle_event({peer_up, Name}, State) ->
    ok = barrel_p2p_dist_ctrl:wake(node_of(Name)),
    notify_up({peer_up, node_of(Name)}, State);
handle_event({node_down, Name, Reason}, State) ->
    Node = node_of(Name),
    ok = log_lost_contact(Node, Reason),
    notify_down({node_up, Node}, Reason, update_lifecycle({node_down, Node}, State));
handle_event({peer_down, Name, Reason}, State) ->
    Next = notify_down({peer_up, node_of(Name)}, Reason, State),
    ok = wake_if_isolated(Next),
    Next;
handle_event({contact_joined, Name}, #state{joiners = Joiners, connected = Connected} = State) ->
    ok = notify_joiners(Name, {contact_joined, node_of(Name)}, State),
    Joined = State#state{
        joiners = maps:remove(Name, Joiners),
        connected = maps:remove(Name, Connected),
        untried = maps:remove(Name, State#state.untried)
    },
    update_lifecycle({contact_joined, node_of(Name), standing(Name)}, Joined);
%% The join has shared a dial that was under way. That dial lacked its address, or may have sent its
%% last packet before the contact became reachable.
handle_event({join_failed, Name, Failure}, #state{untried = Untried} = State) when
    is_map_key(Name, Untried),
    Failure =:= no_address orelse Failure =:= timeout orelse element(1, Failure) =:= connect
->
    Tried = State#state{untried = maps:remove(Name, Untried)},
    case has_left() orelse with_handle(State, fun(Handle) -> barrel_p2p_nif:gossip_join(Handle, Name) end) of
        ok -> Tried;
        _ -> handle_event({join_failed, Name, Failure}, Tried)
    end;
handle_event({join_failed, Name, Failure}, #state{connected = Connected} = State) ->
    Reason = barrel_p2p_allow:refine_failure(Name, Failure),
    Known = State#state{connected = maps:remove(Name, Connected)},
    Failed = {join_failed, node_of(Name), Reason},
    Next =
        case is_map_key(Name, Connected) andalso lists:member(Reason, [no_acceptor, left]) of
            true ->
                update_lifecycle({join_ended, node_of(Name)}, Known);
            false ->
                ok = log_join_failure(Failed),
                notify(Failed, update_lifecycle(Failed, Known))
        end,
    ok = notify_joiners(Name, Failed, Next),
    Next;
handle_event({older_node, Name, Standing}, State) ->
    Node = node_of(Name),
    ok = log_older_node(Node, Standing),
    update_lifecycle({older_node, Node, Standing}, State);
handle_event({other_mode, Name, Mode}, #state{in_other_mode = Logged} = State) ->
    case lists:member(Name, Logged) of
        true ->
            State;
        false ->
            ok = barrel_p2p_join:report_refused(node_of(Name), {mode, Mode}),
            State#state{in_other_mode = lists:sublist([Name | Logged], ?MAX_IN_OTHER_MODE)}
    end;
handle_event(name_lost, State) ->
    %% only join/1 rejoins from now on
    update_lifecycle(name_lost, State);
handle_event({info, Text}, State) ->
    barrel_p2p_log:report(debug, "gossip", #{event => Text}),
    State;
handle_event(joined, State) ->
    notify(joined, update_lifecycle(joined, State));
handle_event(left, State) ->
    ok = barrel_p2p_dist_ctrl:wake_all(),
    notify(left, update_lifecycle(left, State));
handle_event({partitioned, _} = Event, State) ->
    notify(Event, State);
handle_event(_Other, State) ->
    State.

%% A record that is only renewed lets the channel sleep.
put_member(Node, Member) ->
    Before = barrel_p2p_directory:lookup(Node),
    ok = barrel_p2p_directory:put(Node, Member),
    case Before of
        {ok, Member} ->
            ok;
        _ ->
            ok = barrel_p2p_deaths:put_member(Node, Member),
            barrel_p2p_dist_ctrl:wake(Node)
    end.

%% A node without neighbours gets no suspicions.
wake_if_isolated(#state{present = Present}) ->
    case lists:keymember(peer_up, 1, maps:keys(Present)) of
        true -> ok;
        false -> barrel_p2p_dist_ctrl:wake_all()
    end.

%% Contacts are retried indefinitely, so a repeated reason is not logged.
log_join_failure({join_failed, Node, Reason}) ->
    case barrel_p2p_lifecycle:failures() of
        #{Node := Reason} ->
            ok;
        #{} ->
            %% the report may read the trust store from disk
            _ = barrel_p2p_spawn:unlinked(fun() -> barrel_p2p_join:report(Node, Reason) end),
            ok
    end.

%% A stranger that turns out to be a member is logged again, because that is worse.
log_older_node(Node, Standing) ->
    case {maps:get(Node, barrel_p2p_lifecycle:older_nodes(), gone), Standing} of
        {gone, stranger} -> barrel_p2p_older:report(Node, stranger);
        {Before, member} when Before =/= member -> barrel_p2p_older:report(Node, member);
        {_, _} -> ok
    end.

%% A contact that restarts without its data does not know this cluster, so this node keeps trying to join it.
log_lost_contact(Node, unreachable) ->
    %% a node that leaves loses all its contacts on purpose
    case not has_left() andalso lists:member(Node, barrel_p2p_contacts:names()) of
        true ->
            barrel_p2p_log:report(notice, "a configured contact is no longer a member", #{
                contact => Node,
                remedy => <<"none if it was stopped; this node asks it once a minute until it is a member again">>
            });
        false ->
            ok
    end;
log_lost_contact(_Node, _Reason) ->
    ok.

notify(Event, State) ->
    barrel_p2p_events:notify(Event),
    State.

%% A restarted gossip node reports every node again. Subscribers get only the changes.
notify_up(Up, #state{present = Present} = State) ->
    _ = is_map_key(Up, Present) orelse notify(Up, State),
    State#state{present = Present#{Up => true}}.

notify_down({Kind, Node} = Up, Reason, #state{present = Present} = State) ->
    Down = maps:get(Kind, #{node_up => node_down, peer_up => peer_down}),
    Now = erlang:monotonic_time(millisecond),
    notify({Down, Node, Reason}, State#state{present = maps:remove(Up, Present), last_seen = Now}).

%% @private Sends down events for the nodes that the new gossip node has not confirmed, `peer_down' before `node_down'.
-spec expire_unconfirmed(state()) -> state().
expire_unconfirmed(#state{present = Present} = State) ->
    Unconfirmed = lists:reverse(lists:sort([Up || {Up, false} <- maps:to_list(Present)])),
    lists:foldl(
        fun
            ({peer_up, _} = Up, S) -> notify_down(Up, nodedown, S);
            ({node_up, _} = Up, S) -> notify_down(Up, unreachable, S)
        end,
        State,
        Unconfirmed
    ).

%% Safe for the atom table: members are authenticated and limited by `max_members'.
node_of(Name) ->
    binary_to_atom(Name, utf8).

nodes_of(Names) ->
    [node_of(Name) || Name <- Names].
