%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process that makes one report of the keys that have lost updates to another node.
%%%
%%% Any node may find such a key, and several may find the same. All nodes of the entities list it for an
%%% hour. The first of them by name also counts and logs it.
-module(barrel_p2p_entity_losses).
-behaviour(gen_server).

%% API
-export([start_link/1, report/2, list/0]).
%% Internal: called by other nodes
-export([accept/3]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-export_type([loss/0]).

-type spec() :: barrel_p2p_entity_host:spec().
-type key() :: barrel_p2p_entity:key().
%% The version tells a further loss of a key from a repeated finding.
-type finding() :: {key(), Version :: term()}.
-type loss() :: #{entities := barrel_p2p_entity:name(), key := key(), at := Seconds :: integer()}.

-record(state, {
    spec :: spec(),
    unsent = [] :: [finding()],
    %% the keys of the current report that have no line in the log yet, and the number of all
    unlogged = [] :: [key()],
    count = 0 :: non_neg_integer(),
    %% for the next lines, or else for the total
    timer :: reference() | undefined
}).

-define(LISTED_S, 3600).
%% Findings of one key within this time are the same loss.
-define(SAME_S, 10).
-define(SEND_MS, 100).
-define(REPLY_MS, 5000).
%% OTP's handlers drop what exceeds 500 entries in a second. All kinds of entities share 200 of them.
-define(LINES, 20).
-define(LINES_MS, 100).
-define(QUIET_MS, 3000).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link(spec()) -> gen_server:start_ret().
start_link(Spec) ->
    gen_server:start_link(?MODULE, Spec, []).

%% @doc Reports keys that have lost updates. Asynchronous.
-spec report(spec(), [finding()]) -> ok.
report(_Spec, []) ->
    ok;
report(Spec, Findings) ->
    gen_server:cast(barrel_p2p_entity_host:fetch(?MODULE, Spec), {report, Findings}).

%% @doc Returns the last loss of each key in the last hour, and removes older ones.
-spec list() -> [loss()].
list() ->
    Oldest = os:system_time(second) - ?LISTED_S,
    {Recent, Old} = lists:partition(fun({_, {At, _}}) -> At >= Oldest end, barrel_p2p_slots:list(lost_key)),
    lists:foreach(fun({Id, Row}) -> barrel_p2p_slots:remove({lost_key, Id}, Row) end, Old),
    [#{entities => Name, key => Key, at => At} || {{Name, Key}, {At, _}} <- Recent].

%% @private
-spec accept(barrel_p2p_entity:name(), log | list, [finding()]) -> ok.
accept(Name, Duty, Findings) ->
    Spec = barrel_p2p_slots:get({entities, Name}),
    gen_server:call(barrel_p2p_entity_host:fetch(?MODULE, Spec), {Duty, Findings}, infinity).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init(spec()) -> {ok, #state{}}.
init(Spec) ->
    _ = process_flag(trap_exit, true),
    _ = barrel_p2p_routine:send_within(?LISTED_S * 1000, expire),
    {ok, #state{spec = Spec}}.

-spec handle_call({log | list, [finding()]}, gen_server:from(), #state{}) -> {reply, ok, #state{}}.
handle_call({list, Findings}, _From, State) ->
    _ = store_new(Findings, State),
    {reply, ok, State};
handle_call({log, Findings}, _From, State) ->
    {reply, ok, add_to_report(store_new(Findings, State), State)}.

-spec handle_cast({report, [finding()]}, #state{}) -> {noreply, #state{}}.
handle_cast({report, Findings}, #state{unsent = []} = State) ->
    _ = erlang:send_after(?SEND_MS, self(), send),
    {noreply, State#state{unsent = Findings}};
handle_cast({report, Findings}, #state{unsent = Unsent} = State) ->
    {noreply, State#state{unsent = Findings ++ Unsent}}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info(send, #state{spec = #{name := Name}, unsent = Findings} = State) ->
    _ = spawn(fun() -> send(list_nodes(Name), Name, Findings) end),
    {noreply, State#state{unsent = []}};
handle_info({timeout, Timer, log}, #state{timer = Timer, unlogged = []} = State) ->
    ok = log_total(State),
    {noreply, State#state{count = 0, timer = undefined}};
handle_info({timeout, Timer, log}, #state{timer = Timer, spec = Spec, unlogged = Unlogged} = State) ->
    {Keys, Later} = split_keys(Unlogged),
    lists:foreach(fun(Key) -> barrel_p2p_entity_stats:log_loss(Spec, Key, unread_write) end, Keys),
    {noreply, schedule_log(State#state{unlogged = Later})};
handle_info(expire, State) ->
    _ = barrel_p2p_routine:send_within(?LISTED_S * 1000, expire),
    _ = list(),
    {noreply, State};
handle_info(_Message, State) ->
    {noreply, State}.

-spec terminate(term(), #state{}) -> ok.
terminate(_Reason, #state{unsent = Unsent} = State) ->
    log_total(add_to_report(store_new(Unsent, State), State)).

%%%===================================================================
%%% Internal
%%%===================================================================

list_nodes(Name) ->
    case barrel_p2p_rings:find(Name) of
        {ok, _Size, Nodes} -> lists:usort(Nodes) ++ ([node()] -- Nodes);
        error -> [node()]
    end.

send([], _Name, _Findings) ->
    ok;
send([Node | Others], Name, Findings) ->
    case erpc:multicall([Node], ?MODULE, accept, [Name, log, Findings], ?REPLY_MS) of
        [{ok, ok}] -> erpc:multicall(Others, ?MODULE, accept, [Name, list, Findings], ?REPLY_MS);
        [_OlderOrGone] -> send(Others, Name, Findings)
    end.

store_new(Findings, #state{spec = #{name := Name}}) ->
    Now = os:system_time(second),
    Store = fun({Key, Version}) ->
        case barrel_p2p_slots:get({lost_key, {Name, Key}}) of
            {At, Known} when Known =:= Version; Now - At < ?SAME_S ->
                false;
            _ ->
                ok = barrel_p2p_slots:put({lost_key, {Name, Key}}, {Now, Version}),
                {true, Key}
        end
    end,
    lists:filtermap(Store, Findings).

add_to_report([], State) ->
    State;
add_to_report(Keys, #state{spec = Spec, unlogged = Unlogged, count = Count} = State) ->
    lists:foreach(fun(Key) -> barrel_p2p_entity_stats:count_loss(Spec, Key, unread_write) end, Keys),
    Added = State#state{unlogged = Keys ++ Unlogged, count = Count + length(Keys)},
    case Unlogged of
        [] -> schedule_log(Added);
        _ -> Added
    end.

split_keys(Keys) ->
    First = lists:sublist(Keys, ?LINES),
    {First, lists:nthtail(length(First), Keys)}.

schedule_log(#state{unlogged = []} = State) ->
    State#state{timer = erlang:start_timer(?QUIET_MS, self(), log)};
schedule_log(State) ->
    Kinds = max(1, length(barrel_p2p_entity_stats:specs())),
    State#state{timer = erlang:start_timer(Kinds * ?LINES_MS, self(), log)}.

log_total(#state{count = 0}) ->
    ok;
log_total(#state{spec = #{name := Name}, count = Count}) ->
    barrel_p2p_log:report(error, "keys of entities have lost updates", #{
        entities => Name,
        count => Count,
        cause => unread_write,
        remedy => <<"barrel_p2p losses lists the keys for an hour, on each node of these entities">>
    }).
