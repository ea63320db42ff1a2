%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Grants leases to the candidates of all nodes, by the rules of {@link barrel_p2p_grants}.
%%%
%%% Requests and grants are distribution messages. Any of them may be lost, because the candidate repeats its request.
%%% A refusal has no answer. This process never waits for the disk, so a slow disk ends no term.
-module(barrel_p2p_grantor).
-behaviour(gen_server).

%% API
-export([request/2, release/2]).
%% Internal
-export([start_link/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-type key() :: barrel_p2p_candidates:key().

-record(state, {
    grants :: barrel_p2p_grants:grants(),
    %% the requests to barrel_p2p_fences, and their names; at most one for each name
    requests :: gen_server:request_id_collection(),
    storing = #{} :: #{key() => []},
    %% runs while there are leases
    sweep :: reference() | undefined
}).

-define(SWEEP_MS, 10000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Asks all nodes that can grant. The caller gets `{barrel_p2p_grant, barrel_p2p_lease:grant()}' from each that does.
-spec request(key(), barrel_p2p_lease:request()) -> ok.
request(Key, Request) ->
    send_all({request, Key, self(), Request}).

%% @doc Returns the caller's lease. The caller must no longer lead, and must not use the attempt again.
-spec release(key(), Attempt :: integer()) -> ok.
release(Key, Attempt) ->
    send_all({release, Key, self(), Attempt}).

%% A full channel must not suspend the candidate, which has to end its term on time. Such a message is dropped.
send_all(Message) ->
    lists:foreach(fun(Node) -> erlang:send({?MODULE, Node}, Message, [nosuspend]) end, barrel_p2p_shard:participants()).

%% @private
-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    {ok, #state{grants = barrel_p2p_grants:new(now_ms()), requests = gen_server:reqids_new()}}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, {error, unknown_call}, #state{}}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(_Message, State) ->
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({request, Key, Holder, {Attempt, Phase, _} = Request}, #state{grants = Grants} = State) when
    is_binary(Key), is_pid(Holder), is_integer(Attempt)
->
    case is_phase(Phase) andalso barrel_p2p_grants:grant(now_ms(), Key, {Holder, Attempt}, Grants) of
        {ok, Granted} -> {noreply, answer(Key, Holder, Request, schedule_sweep(State#state{grants = Granted}))};
        _ -> {noreply, State}
    end;
handle_info({release, Key, Holder, Attempt}, #state{grants = Grants} = State) when is_integer(Attempt) ->
    {noreply, State#state{grants = barrel_p2p_grants:release(Key, {Holder, Attempt}, Grants)}};
handle_info({timeout, Timer, sweep}, #state{sweep = Timer, grants = Grants} = State) ->
    {noreply, schedule_sweep(State#state{sweep = undefined, grants = barrel_p2p_grants:remove_expired(now_ms(), Grants)})};
handle_info(Message, #state{requests = Requests, storing = Storing} = State) ->
    case gen_server:check_response(Message, Requests, true) of
        {Response, {Key, Holder, Request}, Rest} ->
            _ = [send_grant(Holder, Request, Highest) || {reply, {ok, Highest}} <- [Response]],
            {noreply, State#state{requests = Rest, storing = maps:remove(Key, Storing)}};
        _ ->
            {noreply, State}
    end.

is_phase({store, Fence}) -> barrel_p2p_fences:is_fence(Fence);
is_phase(Phase) -> Phase =:= learn orelse Phase =:= renew.

answer(_Key, Holder, {_, renew, _} = Request, State) ->
    ok = send_grant(Holder, Request, 0),
    State;
answer(Key, _Holder, _Request, #state{storing = Storing} = State) when is_map_key(Key, Storing) ->
    State;
answer(Key, Holder, {_, learn, _} = Request, State) ->
    store(0, Key, Holder, Request, State);
answer(Key, Holder, {_, {store, Fence}, _} = Request, State) ->
    store(Fence, Key, Holder, Request, State).

store(Fence, Key, Holder, Request, #state{requests = Requests, storing = Storing} = State) ->
    State#state{requests = barrel_p2p_fences:request(Fence, {Key, Holder, Request}, Requests), storing = Storing#{Key => []}}.

send_grant(Holder, Request, Highest) ->
    Grantor =
        case node(Holder) =:= node() of
            true -> local;
            false -> node()
        end,
    _ = erlang:send(Holder, {barrel_p2p_grant, {Grantor, Request, Highest}}, [nosuspend]),
    ok.

schedule_sweep(#state{sweep = undefined, grants = Grants} = State) ->
    case barrel_p2p_grants:count(Grants) of
        0 -> State;
        _ -> State#state{sweep = erlang:start_timer(?SWEEP_MS, self(), sweep)}
    end;
schedule_sweep(State) ->
    State.

now_ms() ->
    erlang:monotonic_time(millisecond).
