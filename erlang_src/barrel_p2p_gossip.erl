%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Takes what the gossip node tells, and shows it.
%%%
%%% The truth about members is in Rust; the picture that readers see is the table of
%%% {@link barrel_p2p_directory}, with this process as its one writer. It starts the
%%% gossip of an endpoint that opens, drains its events in order
%%% ({@link barrel_p2p_nif:gossip_take/2}) and passes them on. Whatever blocks does so
%%% in a process of its own: a node whose events nobody takes looks dead to the others
%%% after `drain_timeout_ms'.
%%%
%%% While this VM is no member of anything, because it is not distributed or only a
%%% client, a gossip node without an endpoint serves it alone: what is registered and
%%% written here is read here.
%%%
%%% A gossip begins anew, without members, when this process is started again and when
%%% it failed itself; it is made to join those that were there.
%%%
%%% Who may call: `barrel_p2p' (membership), `barrel_p2p_endpoint' (an endpoint
%%% opened), `barrel_p2p_plumtree' (broadcasts), `barrel_p2p_registry' (services),
%%% `barrel_p2p_map_server' (maps).
-module(barrel_p2p_gossip).
-behaviour(gen_server).

%% API
-export([start_link/0, opened/0, failed/0, closed/0, join/1, join_and_notify/1, join_found/1, join_connected/1]).
-export([leave/0, forget/1, joining/0]).
-export([members/0, views/0, find_views/0, sync_lags/0]).
-export([write/1, request_write/3, do/1, announce/1, retry_services/0, forget_service/1, follow/1]).
%% gen_server
-export([init/1, handle_continue/2, handle_call/3, handle_cast/2, handle_info/2]).

-type contact() :: node() | {node(), {inet:hostname() | inet:ip_address(), inet:port_number()}}.
-export_type([contact/0]).

-record(state, {
    handle :: barrel_p2p_nif:node_handle() | undefined,
    %% the gossip of this handle has no endpoint
    alone = false :: boolean(),
    %% this node was told to leave, and not to join since
    left = false :: boolean(),
    %% it left because another node has its name
    name_lost = false :: boolean(),
    %% the endpoint was closed; what tells that this VM is not distributed any more
    net_kernel :: reference() | undefined,
    %% callers of writes that are under way
    writes = #{} :: #{non_neg_integer() => gen_server:from()},
    last = 0 :: non_neg_integer(),
    %% ends the life of services of an earlier picture
    unconfirmed :: reference() | undefined,
    %% processes that are notified when a contact was joined
    joiners = #{} :: #{Name :: binary() => [pid()]},
    %% nodes that were joined because they are connected, and have not answered
    connected = #{} :: #{Name :: binary() => []},
    %% where contacts are that were given with an address
    contacts = #{} :: #{binary() => {inet:hostname() | inet:ip_address(), inet:port_number()}},
    %% who was told to be up, and whether the gossip of now has said so
    present = #{} :: #{{node_up | peer_up, node()} => boolean()},
    %% when another member was last seen to be up, as far as that is over
    seen :: integer() | undefined,
    %% why contacts were not joined, as the log has it, until they are members
    failed = #{} :: #{binary() => term()},
    %% maps that are told no changes until they follow again
    behind = #{} :: #{Map :: non_neg_integer() => []}
}).

%% With one or two neighbours each, nodes are pairs or rings: such a cluster falls apart again and again.
-define(LEAST_ACTIVE, 3).
%% Events in one turn: other messages come in between.
-define(TURN, 500).
%% Whoever has more of them to read is waited for, a map so long. A broadcast may have a mebibyte.
-define(UNREAD, 100).
-define(READ_MS, 200).
%% A map that has more of them to read is told no more.
-define(FAR_BEHIND, 4096).
%% For so long services of a picture that is not confirmed are shown: about what a node needs
%% to join again and to compare its stores with somebody.
-define(UNCONFIRMED_MS, 30000).
%% Members that a gossip that began anew is told to join: one that answers is enough.
-define(REJOINED, 8).
%% An answer of the node thread; it waits for nobody.
-define(ANSWER_MS, 5000).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc An endpoint has opened: its gossip is to be started. Waits for nobody.
-spec opened() -> ok.
opened() ->
    gen_server:cast(?MODULE, opened).

%% @doc The endpoint has failed, and its gossip answers nobody. Waits for nobody.
-spec failed() -> ok.
failed() ->
    gen_server:cast(?MODULE, failed).

%% @doc The endpoint was closed, and none is wanted. Waits for nobody.
-spec closed() -> ok.
closed() ->
    gen_server:cast(?MODULE, closed).

%% @doc Joins through a contact; the outcome is told as events.
-spec join(contact()) -> ok | {error, not_listening | busy}.
join(Contact) ->
    gen_server:call(?MODULE, {join, Contact, []}).

%% @doc The same. The caller gets `{contact_joined, Node}' when the members and the services that the contact knew are in
%% the tables, unless the attempt fails.
-spec join_and_notify(contact()) -> ok | {error, not_listening | busy}.
join_and_notify(Contact) ->
    gen_server:call(?MODULE, {join, Contact, [self()]}).

%% @doc Like {@link join_and_notify/1}, unless this node has left its cluster.
-spec join_found(node()) -> ok | {error, left | not_listening | busy}.
join_found(Node) ->
    gen_server:call(?MODULE, {join_found, Node}).

%% @doc Joins a node because it is connected. `left': this node has left its cluster, so only {@link join/1} brings it back.
%% The other node may run without gossip or have left its cluster, which is no failure.
-spec join_connected(node()) -> ok | {error, left | not_listening | busy}.
join_connected(Node) ->
    gen_server:call(?MODULE, {join_connected, Node}).

-spec leave() -> ok | {error, not_listening | busy}.
leave() ->
    gen_server:call(?MODULE, leave).

%% @doc Lets all members forget one that is unreachable.
-spec forget(node()) -> ok | {error, barrel_p2p_nif:write_error() | closed | not_listening}.
forget(Node) ->
    Name = atom_to_binary(Node, utf8),
    write(fun(Handle, Id) -> barrel_p2p_nif:gossip_forget(Handle, Id, Name) end).

%% @doc Whether this node has left its cluster, and why contacts were not joined.
-spec joining() -> #{left := false | left | name_lost, failed := #{node() => Reason :: term()}}.
joining() ->
    try
        gen_server:call(?MODULE, joining)
    catch
        %% the application does not run
        exit:{noproc, _} -> #{left => false, failed => #{}}
    end.

%% @doc The live members, this node among them, sorted.
-spec members() -> [node()].
members() ->
    lists:usort([node() | barrel_p2p_directory:members()]).

%% @doc Both views, as they are now.
-spec views() -> {Active :: [node()], Passive :: [node()]}.
views() ->
    case find_views() of
        {ok, Views} -> Views;
        {error, _} -> {[], []}
    end.

%% @doc The same, if the gossip answers.
-spec find_views() -> {ok, {Active :: [node()], Passive :: [node()]}} | {error, busy | closed | timeout}.
find_views() ->
    case barrel_p2p_endpoint:ask(fun barrel_p2p_nif:gossip_views/2, ?ANSWER_MS) of
        {ok, {views, _, Active, Passive}} -> {ok, {nodes_of(Active), nodes_of(Passive)}};
        {error, _} = Error -> Error
    end.

%% @doc How many milliseconds ago each store was last found equal to that of another node; of maps the one for which
%% it is longest. None that never was.
-spec sync_lags() -> #{members | services | maps => Ms :: non_neg_integer()}.
sync_lags() ->
    case barrel_p2p_endpoint:ask(fun barrel_p2p_nif:gossip_sync_lags/2, ?ANSWER_MS) of
        {ok, {sync_lags, _, Lags}} -> maps:from_list(lists:sort(Lags));
        {error, _} -> #{}
    end.

%% @doc Lets the node write; answers when what it changed has been shown. The function gets
%% the handle and the number of the write.
-spec write(fun((barrel_p2p_nif:node_handle(), Id :: non_neg_integer()) -> ok | {error, busy | closed})) ->
    ok | {error, closed | not_listening | barrel_p2p_nif:write_error()}.
write(Fun) ->
    gen_server:call(?MODULE, {write, Fun}, infinity).

%% @doc The same for a process that must not wait: the answer is a message for
%% `gen_server:check_response/3'. With `closed' or `not_listening' the write may be lost.
-spec request_write(Fun, Label, gen_server:request_id_collection()) -> gen_server:request_id_collection() when
    Fun :: fun((barrel_p2p_nif:node_handle(), Id :: non_neg_integer()) -> ok | {error, busy | closed}),
    Label :: term().
request_write(Fun, Label, Requests) ->
    gen_server:send_request(?MODULE, {write, Fun}, Label, Requests).

%% @doc Shows services that were hidden, where they can be shown by now.
-spec retry_services() -> ok.
retry_services() ->
    gen_server:cast(?MODULE, retry_services).

%% @doc Shows a service of this node no longer that no gossip has.
-spec forget_service(barrel_p2p_services:change()) -> ok.
forget_service(Change) ->
    gen_server:cast(?MODULE, {forget_service, Change}).

%% @doc Puts these addresses into the record of this node.
-spec announce(barrel_p2p_addresses:choice()) -> ok.
announce(Choice) ->
    gen_server:cast(?MODULE, {announce, Choice}).

%% @doc From now on the process of this map is told its changes.
-spec follow(Map :: non_neg_integer()) -> ok.
follow(Map) ->
    gen_server:cast(?MODULE, {follow, Map}).

%% @doc Has the node do something whose outcome nobody waits for.
-spec do(fun((barrel_p2p_nif:node_handle()) -> ok | {error, busy | closed})) -> ok.
do(Fun) ->
    gen_server:cast(?MODULE, {do, Fun}).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}, {continue, start_gossip}}.
init([]) ->
    %% whom a predecessor told of; who its neighbours were is not known
    Present = maps:from_keys([{node_up, Node} || Node <- barrel_p2p_directory:members()], false),
    {ok, #state{present = Present}, {continue, start_gossip}}.

%% Before any request: a map that is being opened needs the gossip node.
-spec handle_continue(start_gossip, #state{}) -> {noreply, #state{}}.
handle_continue(start_gossip, State) ->
    {noreply, start_gossip(barrel_p2p_endpoint:handle(), State)}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}} | {noreply, #state{}}.
handle_call({join, _Contact, _Joiners}, _From, #state{alone = true} = State) ->
    {reply, {error, not_listening}, State};
handle_call({join, Contact, Joiners}, _From, State) ->
    {Name, #state{left = Left} = Known} = contact(Contact, State),
    Answer = with(State, fun(Handle) -> barrel_p2p_nif:gossip_join(Handle, Name) end),
    {reply, Answer, add_joiners(Name, Joiners, Known#state{left = Left andalso Answer =/= ok, name_lost = false})};
handle_call({Join, _Node}, _From, #state{left = true} = State) when Join =:= join_found; Join =:= join_connected ->
    {reply, {error, left}, State};
handle_call({join_found, Node}, {Caller, _} = From, State) ->
    handle_call({join, Node, [Caller]}, From, State);
handle_call({join_connected, Node}, From, #state{connected = Connected} = State) ->
    handle_call({join, Node, []}, From, State#state{connected = Connected#{atom_to_binary(Node, utf8) => []}});
handle_call(leave, _From, #state{alone = Alone, left = Left} = State) ->
    Answer = with(State, fun barrel_p2p_nif:gossip_leave/1),
    {reply, Answer, State#state{left = Left orelse Answer =:= ok andalso not Alone}};
handle_call(joining, _From, #state{left = Left, name_lost = Lost, failed = Failed} = State) ->
    Why =
        case {Left, Lost} of
            {false, _} -> false;
            {true, false} -> left;
            {true, true} -> name_lost
        end,
    {reply, #{left => Why, failed => maps:from_list([{node_of(Name), Reason} || {Name, Reason} <- maps:to_list(Failed)])}, State};
handle_call({write, Fun}, From, #state{writes = Writes, last = Last} = State) ->
    Id = Last + 1,
    case with(State, fun(Handle) -> Fun(Handle, Id) end) of
        ok -> {noreply, State#state{writes = Writes#{Id => From}, last = Id}};
        {error, _} = Error -> {reply, Error, State}
    end;
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(opened, State) ->
    {noreply, start_gossip(barrel_p2p_endpoint:handle(), State)};
handle_cast(closed, State) ->
    %% the name of this VM changes when net_kernel has ended
    {noreply, State#state{handle = undefined, left = false, net_kernel = erlang:monitor(process, net_kernel)}};
handle_cast(failed, State) ->
    {noreply, answer_writes({error, not_listening}, State)};
handle_cast(retry_services, State) ->
    ok = barrel_p2p_registry:changed(barrel_p2p_services:retry()),
    {noreply, State};
handle_cast({forget_service, Change}, State) ->
    ok = barrel_p2p_registry:changed(barrel_p2p_services:forget_own(Change)),
    {noreply, State};
handle_cast({do, Fun}, State) ->
    _ = with(State, Fun),
    {noreply, State};
handle_cast({announce, _Choice}, #state{alone = true} = State) ->
    {noreply, State};
handle_cast({announce, #{announced := Addresses, outside := Outside}}, State) ->
    _ = with(State, fun(Handle) -> barrel_p2p_nif:gossip_addresses(Handle, Addresses, Outside, barrel_p2p_flags:is_hidden()) end),
    {noreply, State};
handle_cast({follow, Map}, #state{behind = Behind} = State) ->
    {noreply, State#state{behind = maps:remove(Map, Behind)}};
handle_cast(_Message, State) ->
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({'DOWN', Monitor, process, _Pid, _Reason}, #state{net_kernel = Monitor} = State) ->
    {noreply, start_gossip(barrel_p2p_endpoint:handle(), State#state{net_kernel = undefined})};
handle_info({barrel_p2p, Handle, events}, #state{handle = Handle} = State) ->
    {noreply, drain(State)};
handle_info(drain, State) ->
    {noreply, drain(State)};
handle_info({barrel_p2p, Handle, {way, Id, Name}}, #state{handle = Handle, contacts = Contacts} = State) ->
    %% discovery may ask name servers
    _ = spawn(fun() -> barrel_p2p_dial:answer_gossip(Handle, Id, Name, maps:find(Name, Contacts)) end),
    {noreply, State};
handle_info({barrel_p2p, Handle, addresses}, #state{handle = Handle} = State) ->
    ok = barrel_p2p_addresses:look(),
    {noreply, State};
handle_info({timeout, Timer, unconfirmed}, #state{unconfirmed = Timer} = State) ->
    {noreply, miss(told(services_complete, State#state{unconfirmed = undefined}))};
handle_info(_Message, State) ->
    {noreply, State}.

%%%===================================================================
%%% The gossip of an endpoint
%%%===================================================================

start_gossip({ok, Handle}, #state{handle = Handle} = State) ->
    State;
start_gossip({ok, Handle}, #state{alone = true, handle = Alone} = State) when Alone =/= undefined ->
    case barrel_p2p_endpoint:name(undefined) of
        %% a client is no member
        undefined ->
            State;
        _ ->
            %% first: both keep their stores in one file
            ok = barrel_p2p_nif:node_close(Alone, 0),
            start_gossip({ok, Handle}, State#state{handle = undefined, alone = false})
    end;
start_gossip({ok, Handle}, State) ->
    case barrel_p2p_nif:gossip_start(Handle, options(member)) of
        ok ->
            ok = barrel_p2p_addresses:look(),
            rejoin(new_gossip(Handle, State));
        %% a client is no member
        {error, closed} ->
            start_alone(State);
        {error, Reason} ->
            barrel_p2p_log:report(error, "the gossip cannot be started", #{reason => Reason}),
            ok = barrel_p2p_directory:clear(),
            new_gossip(undefined, State)
    end;
start_gossip({error, closed}, #state{alone = true, handle = Alone} = State) when Alone =/= undefined ->
    State;
start_gossip({error, closed}, State) ->
    start_alone(State).

start_alone(State) ->
    ok = barrel_p2p_directory:clear(),
    {ok, Handle} = barrel_p2p_nif:node_alone(own_name(), self()),
    ok = barrel_p2p_nif:gossip_start(Handle, options(alone)),
    miss((new_gossip(Handle, State))#state{alone = true}).

%% Nothing of the one before counts any more.
new_gossip(Handle, State) ->
    begin_anew(State#state{handle = Handle, alone = false}).

%% What Rust knew is gone. Services of others are shown until they are confirmed, or nobody has
%% done that for long. Writes may be lost, and are answered in their order.
begin_anew(#state{unconfirmed = Old, present = Present} = State) ->
    ok = barrel_p2p_services:begin_anew(others),
    Answered = answer_writes({error, closed}, State),
    ok = barrel_p2p_registry:anew(),
    Seen =
        case lists:keymember(node_up, 1, maps:keys(Present)) of
            true -> erlang:monotonic_time(millisecond);
            false -> State#state.seen
        end,
    ok = barrel_p2p_map:gossip_started(Seen),
    _ = Old =:= undefined orelse erlang:cancel_timer(Old),
    Answered#state{
        seen = Seen,
        unconfirmed = erlang:start_timer(?UNCONFIRMED_MS, self(), unconfirmed),
        present = maps:map(fun(_Up, _) -> false end, Present)
    }.

answer_writes(Answer, #state{writes = Writes} = State) ->
    lists:foreach(fun({_Id, From}) -> gen_server:reply(From, Answer) end, lists:sort(maps:to_list(Writes))),
    State#state{writes = #{}}.

%% The gossip began anew and knows nobody. Those that were members most likely still are. One
%% that does not know that this node has left would take in whoever finds it.
rejoin(#state{left = true, handle = Handle} = State) ->
    ok = barrel_p2p_directory:clear(),
    _ = barrel_p2p_nif:gossip_leave(Handle),
    State;
rejoin(State) ->
    Known = barrel_p2p_directory:ways(?REJOINED),
    ok = barrel_p2p_directory:clear(),
    Awaited = [node_of(Name) || Name <- maps:keys(State#state.joiners)],
    lists:foldl(fun join_contact/2, State, barrel_p2p_contacts:named() ++ Awaited ++ Known).

join_contact(Contact, #state{handle = Handle} = State) ->
    {Name, Known} = contact(Contact, State),
    %% a node may be its own contact, where all have one configuration
    _ = Name =:= own_name() orelse barrel_p2p_nif:gossip_join(Handle, Name),
    Known.

options(Kind) ->
    Get = fun barrel_p2p_config:get/1,
    ActiveSize =
        case barrel_p2p_config:configured(active_size) of
            true -> max(?LEAST_ACTIVE, Get(active_size));
            false -> undefined
        end,
    #{
        addresses =>
            case Kind of
                member -> barrel_p2p_addresses:initial();
                alone -> []
            end,
        hidden => barrel_p2p_flags:is_hidden(),
        data_dir => data_dir(Kind),
        owner => self(),
        active_size => ActiveSize,
        small_cluster_size => Get(small_cluster_size),
        passive_size => Get(passive_size),
        arwl => Get(arwl),
        prwl => Get(prwl),
        shuffle_length => Get(shuffle_length),
        shuffle_period_ms => Get(shuffle_period),
        probe_period_ms => Get(probe_period_ms),
        suspect_timeout_ms => Get(suspect_timeout_ms),
        idle_timeout_ms => Get(idle_timeout_ms),
        max_members => Get(max_members),
        departed_ttl_ms => Get(departed_ttl_ms),
        max_clock_drift_ms => Get(max_clock_drift_ms),
        contact_retry_ms => Get(contact_retry_ms),
        contacts => [atom_to_binary(Node, utf8) || Node <- barrel_p2p_contacts:names()],
        handshake_timeout_ms => Get(auth_handshake_timeout),
        drain_timeout_ms => Get(drain_timeout_ms)
    }.

%% A node alone has no name to keep.
data_dir(Kind) ->
    case Kind =:= member orelse barrel_p2p_config:configured(barrel_p2p_map_data_dir) of
        true -> barrel_p2p_config:get(barrel_p2p_map_data_dir);
        false -> undefined
    end.

contact({Node, Address}, #state{contacts = Contacts} = State) ->
    Name = atom_to_binary(Node, utf8),
    {Name, State#state{contacts = Contacts#{Name => Address}}};
contact(Node, State) ->
    {atom_to_binary(Node, utf8), State}.

%% Those that wait no longer make room.
add_joiners(_Name, [], State) ->
    State;
add_joiners(Name, Joiners, #state{joiners = Old} = State) ->
    Waiting = maps:map(fun(_, Pids) -> lists:filter(fun is_process_alive/1, Pids) end, Old),
    All = Waiting#{Name => Joiners ++ maps:get(Name, Waiting, [])},
    State#state{joiners = maps:filter(fun(_, Pids) -> Pids =/= [] end, All)}.

own_name() ->
    atom_to_binary(node(), utf8).

with(#state{handle = undefined}, _Fun) ->
    {error, not_listening};
with(#state{handle = Handle}, Fun) ->
    case Fun(Handle) of
        {error, closed} -> {error, not_listening};
        Answer -> Answer
    end.

%%%===================================================================
%%% Events
%%%===================================================================

drain(#state{handle = undefined} = State) ->
    State;
drain(#state{handle = Handle} = State) ->
    case barrel_p2p_nif:gossip_take(Handle, ?TURN) of
        {error, closed} ->
            State;
        [] ->
            State;
        Told ->
            go_on(Told, lists:foldl(fun told/2, State, Told))
    end.

%% Others first: the bell rings again only after an empty answer. Whoever has much to read is waited for, but not
%% for long: the validator of a map may itself wait for this process. A map that is far behind misses changes from
%% now on; when it has read that, it follows again and has everything told to it.
go_on(Told, #state{behind = Behind} = State) ->
    Written = lists:usort([Map || {map_put, Map, _, _} <- Told, not is_map_key(Map, Behind)]),
    Maps = [{Map, Pid, unread(Pid)} || Map <- Written, {ok, Pid} <- [barrel_p2p_map_sup:find_pid(Map)]],
    Far = [Map || {Map, _, Unread} <- Maps, Unread > ?FAR_BEHIND],
    lists:foreach(fun(Map) -> barrel_p2p_map:told({map_behind, Map}) end, Far),
    Slow = [{Pid, ?READ_MS} || {_, Pid, Unread} <- Maps, Unread > ?UNREAD, Unread =< ?FAR_BEHIND],
    %% it waits for nobody
    Tree = [Pid || lists:keymember(broadcast, 1, Told), Pid <- [whereis(barrel_p2p_plumtree)], is_pid(Pid)],
    ok = drain_after(Slow ++ [{Pid, infinity} || Pid <- Tree, unread(Pid) > ?UNREAD]),
    State#state{behind = maps:merge(Behind, maps:from_keys(Far, []))}.

unread(Pid) ->
    case process_info(Pid, message_queue_len) of
        {message_queue_len, Unread} -> Unread;
        undefined -> 0
    end.

drain_after([]) ->
    self() ! drain,
    ok;
drain_after(Readers) ->
    Store = self(),
    _ = spawn_link(fun() ->
        %% whatever they answer, they have read all before
        Now = erlang:monotonic_time(millisecond),
        Asked = [{gen_server:send_request(Pid, read), Ms} || {Pid, Ms} <- Readers],
        Until = fun
            (infinity) -> infinity;
            (Ms) -> {abs, Now + Ms}
        end,
        _ = [gen_server:receive_response(Request, Until(Ms)) || {Request, Ms} <- Asked],
        Store ! drain
    end),
    ok.

told(restarted, State) ->
    rejoin(begin_anew(State));
told({written, Id, Result}, #state{writes = Writes} = State) ->
    case maps:take(Id, Writes) of
        {From, Rest} ->
            gen_server:reply(From, Result),
            State#state{writes = Rest};
        error ->
            State
    end;
told({member, Name, #{reachable := Reachable} = Known}, State) ->
    Status =
        case Reachable of
            true -> up;
            false -> unreachable
        end,
    Card = maps:with([key, addresses, incarnation, hidden], Known),
    ok = barrel_p2p_directory:put(node_of(Name), Card#{status => Status}),
    State;
told({member_gone, Name}, State) ->
    ok = barrel_p2p_directory:delete(node_of(Name)),
    State;
told({node_up, Name}, #state{failed = Failed} = State) ->
    came({node_up, node_of(Name)}, State#state{failed = maps:remove(Name, Failed)});
told({peer_up, Name}, State) ->
    came({peer_up, node_of(Name)}, State);
told({node_down, Name, Reason}, State) ->
    ok = report_contact(node_of(Name), Reason),
    went({node_up, node_of(Name)}, Reason, State);
told({peer_down, Name, Reason}, State) ->
    went({peer_up, node_of(Name)}, Reason, State);
told({contact_joined, Name}, #state{joiners = Joiners, connected = Connected} = State) ->
    _ = [Pid ! {contact_joined, node_of(Name)} || Pid <- maps:get(Name, Joiners, [])],
    State#state{joiners = maps:remove(Name, Joiners), connected = maps:remove(Name, Connected)};
told({join_failed, Name, Reason}, #state{connected = Connected} = State) ->
    Known = State#state{connected = maps:remove(Name, Connected)},
    case is_map_key(Name, Connected) andalso lists:member(Reason, [no_acceptor, left]) of
        true -> Known;
        false -> notify({join_failed, node_of(Name), Reason}, report_once(Name, Reason, Known))
    end;
told(name_lost, State) ->
    %% nothing is joined again but by join/1
    State#state{left = true, name_lost = true};
told({broadcast, Body}, State) ->
    barrel_p2p_plumtree:received(Body),
    State;
told({info, Text}, State) ->
    barrel_p2p_log:report(debug, "gossip", #{event => Text}),
    State;
told(Event, State) when Event =:= joined; Event =:= left; element(1, Event) =:= partitioned ->
    notify(Event, State);
told({disk, Disk}, State) ->
    ok = barrel_p2p_map_sup:set_disk(Disk),
    State;
told(Event, State) when element(1, Event) =:= map_ready; element(1, Event) =:= map_unread; element(1, Event) =:= map_read ->
    barrel_p2p_map:told(Event),
    State;
told(Change, #state{behind = Behind} = State) when element(1, Change) =:= map_put; element(1, Change) =:= map_removed ->
    _ = is_map_key(element(2, Change), Behind) orelse barrel_p2p_map:told(Change),
    State;
told(Service, State) when
    element(1, Service) =:= service_up;
    element(1, Service) =:= service_down;
    Service =:= services_reset;
    Service =:= services_complete
->
    ok = barrel_p2p_registry:changed(barrel_p2p_services:told(Service)),
    State;
told(_Other, State) ->
    State.

%% A contact is dialled again and again: the same failure is no news.
report_once(Name, Reason, #state{failed = Failed} = State) ->
    case Failed of
        #{Name := Reason} ->
            State;
        _ ->
            %% it may ask the trust store on the disk
            _ = spawn(fun() -> barrel_p2p_join:report(node_of(Name), Reason) end),
            State#state{failed = Failed#{Name => Reason}}
    end.

%% A contact that starts again without its data does not know this cluster: it has to be asked.
report_contact(Node, unreachable) ->
    case lists:member(Node, barrel_p2p_contacts:names()) of
        true ->
            barrel_p2p_log:report(notice, "a configured contact is no member any more", #{
                contact => Node,
                remedy => <<"none if it was stopped; this node asks it once a minute until it is a member again">>
            });
        false ->
            ok
    end;
report_contact(_Node, _Reason) ->
    ok.

notify(Event, State) ->
    barrel_p2p_events:notify(Event),
    State.

%% A gossip that began anew tells of everybody again. Subscribers hear what has changed.
came(Up, #state{present = Present} = State) ->
    _ = is_map_key(Up, Present) orelse notify(Up, State),
    State#state{present = Present#{Up => true}}.

went({Kind, Node} = Up, Reason, #state{present = Present} = State) ->
    Down = maps:get(Kind, #{node_up => node_down, peer_up => peer_down}),
    Now = erlang:monotonic_time(millisecond),
    notify({Down, Node, Reason}, State#state{present = maps:remove(Up, Present), seen = Now}).

%% Who has not shown itself to the new gossip. Neighbours first: a node is one for longer.
miss(#state{present = Present} = State) ->
    Missed = lists:reverse(lists:sort([Up || {Up, false} <- maps:to_list(Present)])),
    lists:foldl(
        fun
            ({peer_up, _} = Up, S) -> went(Up, nodedown, S);
            ({node_up, _} = Up, S) -> went(Up, unreachable, S)
        end,
        State,
        Missed
    ).

%% Members are bounded by `max_members' and have proven who they are.
node_of(Name) ->
    binary_to_atom(Name, utf8).

nodes_of(Names) ->
    [node_of(Name) || Name <- Names].
