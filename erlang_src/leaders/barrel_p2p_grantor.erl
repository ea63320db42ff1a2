%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Grants leases to the candidates of all nodes, by the rules of {@link barrel_p2p_leader_grants}.
%%%
%%% Requests and grants are distribution messages. Any of them may be lost, because the candidate repeats its request.
%%% A refusal has no answer. After its start this process never waits for the disk, so a slow disk ends no term.
%%%
%%% {@link barrel_p2p_quorum} decides whether this node votes for the ticket of a request. When the voters change,
%%% {@link barrel_p2p_voter_duties} passes the open leases from these processes to those of the new set.
%%%
%%% A table has a copy of the leases, with which the next process continues. {@link barrel_p2p_lease_file} keeps them
%%% across an orderly restart of the application.
-module(barrel_p2p_grantor).
-behaviour(gen_server).

%% API
-export([request/3, release/2, probe/2, is_ready/0]).
%% Internal
-export([create_table/0, start_link/0, save/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-type key() :: barrel_p2p_leader_candidates:key().
-type ticket() :: barrel_p2p_quorum:ticket().

-record(asked, {
    holder :: pid(),
    request :: barrel_p2p_leader_lease:request(),
    ticket :: ticket() | term(),
    %% until when it may be deferred
    until :: integer()
}).

-record(state, {
    grants :: barrel_p2p_leader_grants:grants(),
    %% the requests to barrel_p2p_fences, and their names; at most one for each name
    requests :: gen_server:request_id_collection(),
    storing = #{} :: #{key() => []},
    %% for each name, the last request that waits for a release or for barrel_p2p_fences
    deferred = #{} :: #{key() => #asked{}},
    %% the highest fence that a candidate has asked this node to store
    fence = 0 :: barrel_p2p_fences:fence(),
    %% runs while there are leases
    sweep :: reference() | undefined
}).

%% barrel_p2p_leader_grants:lease() for each name, {inherited, Inherited} and {start, SilentUntil, Resumed}.
%% `Resumed' is the expiry of the leases of the previous run.
-define(TABLE, ?MODULE).
-define(SWEEP_MS, 10000).
%% A candidate that still wants the lease has repeated its request after this time.
-define(DEFER_MS, 1000).
%% No encoded name begins with this.
-define(PROBE, "probe").

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Asks all nodes that can grant. The caller gets `{barrel_p2p_grant, barrel_p2p_leader_lease:grant()}' from each that does.
-spec request(key(), barrel_p2p_leader_lease:request(), ticket()) -> ok.
request(_Key, _Request, unfounded) ->
    ok;
request(Key, Request, Ticket) ->
    send_all({request, Key, self(), Request, Ticket}).

%% @doc Returns the caller's lease. The caller must no longer lead, and must not use the attempt again.
-spec release(key(), Attempt :: integer()) -> ok.
release(Key, Attempt) ->
    send_all({release, Key, self(), Attempt}).

%% @doc Like {@link request/3}, but all nodes that vote for the ticket answer it, and no name is leased.
-spec probe(barrel_p2p_leader_lease:request(), ticket()) -> ok.
probe(Request, Ticket) ->
    request(<<?PROBE, (term_to_binary(self()))/binary>>, Request, Ticket).

%% @doc Returns `false' while the cluster has a candidate with a quorum and this voter cannot grant yet: it is silent, or
%% keeps a lease of its previous run that the holder has not renewed. Reads only tables.
-spec is_ready() -> boolean().
is_ready() ->
    barrel_p2p_coordination:uses_leases() =/= now orelse not barrel_p2p_remembered:is_voter(node()) orelse can_grant(barrel_p2p_time:now_ms()).

can_grant(Now) ->
    try ets:lookup(?TABLE, start) of
        [{_, SilentUntil, _}] when Now < SilentUntil -> skips_silence(Now);
        [{_, _, Resumed}] -> Now >= Resumed orelse barrel_p2p_ets:select(?TABLE, [{{'_', {'_', '_'}, Resumed}, [], [true]}], 1) =:= [];
        [] -> false
    catch
        %% the application has just stopped
        error:badarg -> false
    end.

skips_silence(Now) ->
    Quorums = [Quorum || #{quorum := Quorum} <- barrel_p2p_leader_candidates:list()],
    not lists:any(fun erlang:is_integer/1, Quorums) andalso
        barrel_p2p_leader_grants:silence_left(Now, barrel_p2p_quorum:memory(), read_table()) =:= 0.

%% A full channel must not suspend the candidate, which has to end its term on time. Such a message is dropped.
send_all(Message) ->
    lists:foreach(fun(Node) -> erlang:send({?MODULE, Node}, Message, [nosuspend]) end, barrel_p2p_voter_roster:grantors()).

%% @private The supervisor of the application calls this and owns the table.
-spec create_table() -> ok.
create_table() ->
    ?TABLE = ets:new(?TABLE, [named_table, public]),
    ok.

%% @private Writes the open leases to disk, if the cluster uses leases. The process must have stopped. One that starts
%% afterwards with the same table grants nothing.
-spec save() -> ok.
save() ->
    Grants = read_table(),
    true = ets:insert(?TABLE, {start, 1 bsl 62, 1 bsl 62}),
    case {barrel_p2p_leader_grants:close(barrel_p2p_time:now_ms(), Grants), barrel_p2p_coordination:uses_leases()} of
        {{ok, Open}, When} when When =/= never -> barrel_p2p_lease_file:write(drop_ended(Open));
        _ -> ok
    end.

%% The candidacies of this node have ended. If it is the only member, only their successors would wait.
drop_ended(Open) ->
    case barrel_p2p_directory:size() of
        0 -> [Lease || {_Key, {Candidacy, _Attempt}} = Lease <- Open, node(Candidacy) =/= node()];
        _ -> Open
    end.

%% @private
-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    ok = barrel_p2p_listeners:add(barrel_p2p_voter_duties, ?MODULE),
    _ =
        case ets:member(?TABLE, start) of
            true -> ok;
            false -> fill_table(barrel_p2p_lease_file:take())
        end,
    {ok, schedule_sweep(#state{grants = read_table(), requests = gen_server:reqids_new()})}.

fill_table(Record) ->
    {SilentUntil, Leases} = barrel_p2p_leader_grants:to_parts(
        case Record of
            {ok, Open} -> barrel_p2p_leader_grants:resume(barrel_p2p_time:now_ms(), Open);
            {undeleted, Ms} -> barrel_p2p_leader_grants:new(barrel_p2p_time:now_ms() + Ms);
            error -> barrel_p2p_leader_grants:new(barrel_p2p_time:now_ms())
        end
    ),
    ets:insert(?TABLE, [{start, SilentUntil, lists:max([SilentUntil | [Expiry || {_, _, Expiry} <- Leases]])} | Leases]).

read_table() ->
    {value, {start, SilentUntil, _}, Rows} = lists:keytake(start, 1, ets:tab2list(?TABLE)),
    case lists:keytake(inherited, 1, Rows) of
        {value, {inherited, Inherited}, Leases} ->
            barrel_p2p_leader_grants:set_inherited(Inherited, barrel_p2p_leader_grants:from_parts(SilentUntil, Leases));
        false ->
            barrel_p2p_leader_grants:from_parts(SilentUntil, Rows)
    end.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}}.
handle_call(read_duties, _From, #state{grants = Grants, fence = Fence} = State) ->
    Memory = barrel_p2p_quorum:memory(),
    {Leases, SilentMs} = barrel_p2p_leader_grants:read_duties(barrel_p2p_time:now_ms(), Memory, Grants),
    {reply, #{leases => Leases, silent_ms => SilentMs, fence => max(Fence, barrel_p2p_fences:highest_stored())}, State};
handle_call({take_duties, #{leases := Leases, silent_ms := SilentMs}}, _From, #state{grants = Before} = State) ->
    Grants = barrel_p2p_leader_grants:take_over(barrel_p2p_time:now_ms(), Leases, SilentMs, Before),
    {reply, ok, schedule_sweep(set_inherited(Grants, State))};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({request, <<?PROBE, _/binary>>, Holder, Request, Ticket}, State) when is_pid(Holder) ->
    case vote(Holder, Ticket) of
        {ok, Vote, _Memory} -> ok = send_grant(Holder, {Vote, Request, 0});
        refused -> ok
    end,
    {noreply, State};
handle_info({request, Key, Holder, {Attempt, Phase, _} = Request, Ticket}, State) when
    is_binary(Key), is_pid(Holder), is_integer(Attempt)
->
    Asked = #asked{holder = Holder, request = Request, ticket = Ticket, until = barrel_p2p_time:now_ms() + ?DEFER_MS},
    case is_phase(Phase) of
        true -> {noreply, handle_request(Key, Asked, State)};
        false -> {noreply, State}
    end;
handle_info({release, Key, Holder, Attempt}, #state{grants = Before, deferred = Deferred} = State) when
    is_binary(Key), is_integer(Attempt)
->
    Grants = barrel_p2p_leader_grants:release(barrel_p2p_time:now_ms(), Key, {Holder, Attempt}, Before),
    Released = schedule_sweep(set_grants(Key, Grants, set_inherited(Grants, State))),
    case Deferred of
        #{Key := #asked{holder = Holder, request = {Known, _, _}}} when Known =< Attempt ->
            {noreply, Released#state{deferred = maps:remove(Key, Deferred)}};
        _ ->
            {noreply, retry_deferred(Key, Released)}
    end;
handle_info({timeout, Timer, sweep}, #state{sweep = Timer, grants = Grants, deferred = Deferred} = State) ->
    Now = barrel_p2p_time:now_ms(),
    _ = ets:select_delete(?TABLE, [{{'_', {'_', '_'}, '$1'}, [{'=<', '$1', Now}], [true]}]),
    Waiting = maps:filter(fun(_Key, #asked{until = Until}) -> Now < Until end, Deferred),
    Swept = set_inherited(barrel_p2p_leader_grants:remove_expired(Now, Grants), State),
    {noreply, schedule_sweep(Swept#state{sweep = undefined, deferred = Waiting})};
handle_info(Message, #state{requests = Requests, storing = Storing} = State) ->
    case gen_server:check_response(Message, Requests, true) of
        {Response, {Key, Asked, Vote}, Rest} ->
            ok = grant_if_stored(Response, Asked, Vote, State),
            {noreply, retry_deferred(Key, State#state{requests = Rest, storing = maps:remove(Key, Storing)})};
        _ ->
            {noreply, State}
    end.

grant_if_stored({reply, {ok, Highest}}, #asked{holder = Holder, request = Request}, Vote, _State) ->
    send_grant(Holder, {Vote, Request, max(Highest, barrel_p2p_quorum:inherited_fence())});
%% No other voter could stand in for the only one. After a restart its fences rely on the clock.
grant_if_stored({reply, {error, {disk, _}}}, #asked{holder = Holder} = Asked, {_, _} = Vote, State) when
    node(Holder) =:= node()
->
    Highest = max(State#state.fence, barrel_p2p_fences:highest_stored()),
    case barrel_p2p_voters:count() of
        1 -> grant_if_stored({reply, {ok, Highest}}, Asked, Vote, State);
        _ -> ok
    end;
grant_if_stored(_Failure, _Asked, _Vote, _State) ->
    ok.

is_phase({store, Fence}) -> barrel_p2p_fences:is_fence(Fence);
is_phase(Phase) -> Phase =:= learn orelse Phase =:= renew.

handle_request(Key, #asked{holder = Holder, ticket = Ticket} = Asked, State) ->
    case vote(Holder, Ticket) of
        {ok, Vote, Memory} -> grant(Key, Asked, Vote, Memory, State);
        refused -> State
    end.

vote(Holder, Ticket) ->
    case barrel_p2p_quorum:vote(Ticket) of
        {ok, Node, Memory} when Node =:= node(Holder) ->
            {ok, local, Memory};
        outdated ->
            ok = barrel_p2p_voter_server:inform(node(Holder)),
            refused;
        Result ->
            Result
    end.

%% The first request of a successor can overtake the release of its predecessor. To defer it is as safe as a slow network.
grant(Key, #asked{holder = Holder, request = {Attempt, _, _}} = Asked, Vote, Memory, #state{grants = Grants} = State) ->
    case barrel_p2p_leader_grants:grant(barrel_p2p_time:now_ms(), Key, {Holder, Attempt}, Memory, Grants) of
        {ok, Granted} ->
            answer(Key, Asked, Vote, schedule_sweep(set_grants(Key, Granted, State)));
        refused ->
            case barrel_p2p_leader_grants:is_held(Key, Grants) of
                true -> defer(Key, Asked, State);
                false -> State
            end
    end.

defer(Key, Asked, #state{deferred = Deferred} = State) ->
    State#state{deferred = Deferred#{Key => Asked}}.

retry_deferred(Key, #state{deferred = Deferred} = State) ->
    case {maps:take(Key, Deferred), barrel_p2p_time:now_ms()} of
        {{#asked{until = Until} = Asked, Rest}, Now} when Now < Until ->
            handle_request(Key, Asked, State#state{deferred = Rest});
        _ ->
            State#state{deferred = maps:remove(Key, Deferred)}
    end.

set_grants(Key, Grants, State) ->
    true =
        case barrel_p2p_leader_grants:find(Key, Grants) of
            {ok, Lease} -> ets:insert(?TABLE, Lease);
            error -> ets:delete(?TABLE, Key)
        end,
    State#state{grants = Grants}.

set_inherited(Grants, #state{grants = Before} = State) ->
    Inherited = barrel_p2p_leader_grants:inherited(Grants),
    case barrel_p2p_leader_grants:inherited(Before) of
        Inherited -> ok;
        _Other -> true = ets:insert(?TABLE, {inherited, Inherited})
    end,
    State#state{grants = Grants}.

answer(_Key, #asked{holder = Holder, request = {_, renew, _} = Request}, Vote, State) ->
    ok = send_grant(Holder, {Vote, Request, 0}),
    State;
answer(Key, Asked, _Vote, #state{storing = Storing} = State) when is_map_key(Key, Storing) ->
    defer(Key, Asked, State);
answer(Key, #asked{request = {_, learn, _}} = Asked, Vote, State) ->
    store(0, {Key, Asked, Vote}, State);
answer(Key, #asked{request = {_, {store, Fence}, _}} = Asked, Vote, State) ->
    store(Fence, {Key, Asked, Vote}, State).

store(Fence, {Key, _Asked, _Vote} = Label, #state{requests = Requests, storing = Storing, fence = Highest} = State) ->
    State#state{
        requests = barrel_p2p_fences:request(Fence, Label, Requests),
        storing = Storing#{Key => []},
        fence = max(Fence, Highest)
    }.

send_grant(Holder, Grant) ->
    _ = erlang:send(Holder, {barrel_p2p_grant, Grant}, [nosuspend]),
    ok.

schedule_sweep(#state{sweep = undefined, grants = Grants} = State) ->
    case barrel_p2p_leader_grants:count(Grants) of
        0 -> State;
        _ -> State#state{sweep = erlang:start_timer(?SWEEP_MS, self(), sweep)}
    end;
schedule_sweep(State) ->
    State.
