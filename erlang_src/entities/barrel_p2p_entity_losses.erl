%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process that makes one report of the keys that have lost updates to another node.
%%%
%%% A map stores its losses, so the node that has written one only counts and logs it. With `memory',
%%% several nodes may find the same key. The first node of the entities by name then
%%% counts and logs it, and adds it to {@link barrel_p2p_entity_loss_list}.
-module(barrel_p2p_entity_losses).
-behaviour(gen_server).

%% API
-export([start_link/1, report/2, report_stored/2, list/0, list/1, list_recent/0]).
%% Internal: called by other nodes
-export([accept/2]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-export_type([loss/0]).

-type loss() :: #{
    entities := barrel_p2p_entity:name(),
    key := key(),
    at := Seconds :: integer(),
    lost := {state, Saved :: term()} | deleted | unknown
}.
-type spec() :: barrel_p2p_entity_spec:spec().
-type key() :: barrel_p2p_entity:key().
-type finding() :: barrel_p2p_entity_loss_list:finding().

-record(state, {
    spec :: spec(),
    list :: pid(),
    unsent = [] :: [finding()],
    %% the keys of the current report that have no line in the log yet, and the number of all
    unlogged = [] :: [key()],
    count = 0 :: non_neg_integer(),
    %% for the next lines, or else for the total
    timer :: reference() | undefined
}).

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
    gen_server:cast(barrel_p2p_entity_spec:fetch(?MODULE, Spec), {report, Findings}).

%% @doc Reports a key whose loss this node has written to the store. Asynchronous.
-spec report_stored(spec(), key()) -> ok.
report_stored(Spec, Key) ->
    gen_server:cast(barrel_p2p_entity_spec:fetch(?MODULE, Spec), {stored, Key}).

%% @doc Returns the losses of all local entities, sorted by name and key. Runs in the caller.
-spec list() -> [loss()].
list() ->
    list_since(0).

%% @doc Returns those of one kind.
-spec list(spec()) -> [loss()].
list(#{name := Name, adapter := Adapter} = Spec) ->
    InMemory = [Loss || #{entities := Of} = Loss <- barrel_p2p_entity_loss_list:list(), Of =:= Name],
    sort(Adapter:list_losses(Spec, 0) ++ InMemory).

%% @doc Returns those of the last hour.
-spec list_recent() -> [loss()].
list_recent() ->
    list_since(barrel_p2p_clock:now(millisecond) - timer:hours(1)).

list_since(Ms) ->
    Stored = [Adapter:list_losses(Spec, Ms) || #{adapter := Adapter} = Spec <- barrel_p2p_entity_stats:specs()],
    sort(lists:append(Stored) ++ barrel_p2p_entity_loss_list:list()).

sort(Losses) ->
    Ranked = [{Name, Key, Loss} || #{entities := Name, key := Key} = Loss <- Losses],
    [Loss || {_, _, Loss} <- lists:sort(Ranked)].

%% @private
-spec accept(barrel_p2p_entity:name(), [finding()]) -> ok.
accept(Name, Findings) ->
    Spec = barrel_p2p_entity_spec:find(Name),
    gen_server:call(barrel_p2p_entity_spec:fetch(?MODULE, Spec), {accept, Findings}, infinity).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init(spec()) -> {ok, #state{}}.
init(Spec) ->
    _ = process_flag(trap_exit, true),
    {ok, #state{spec = Spec, list = barrel_p2p_entity_spec:fetch(barrel_p2p_entity_loss_list, Spec)}}.

-spec handle_call({accept, [finding()]}, gen_server:from(), #state{}) -> {reply, ok, #state{}}.
handle_call({accept, Findings}, _From, State) ->
    {reply, ok, add_findings(Findings, State)}.

-spec handle_cast({report, [finding()]} | {stored, key()}, #state{}) -> {noreply, #state{}}.
handle_cast({stored, Key}, State) ->
    {noreply, add_to_report([Key], State)};
handle_cast({report, Findings}, #state{unsent = []} = State) ->
    _ = erlang:send_after(?SEND_MS, self(), send),
    {noreply, State#state{unsent = Findings}};
handle_cast({report, Findings}, #state{unsent = Unsent} = State) ->
    {noreply, State#state{unsent = Findings ++ Unsent}}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info(send, #state{spec = #{name := Name}, unsent = Findings} = State) ->
    _ = barrel_p2p_spawn:unlinked(fun() -> send(list_nodes(Name), Name, Findings) end),
    {noreply, State#state{unsent = []}};
handle_info({timeout, Timer, log}, #state{timer = Timer, unlogged = []} = State) ->
    ok = log_total(State),
    {noreply, State#state{count = 0, timer = undefined}};
handle_info({timeout, Timer, log}, #state{timer = Timer, spec = Spec, unlogged = Unlogged} = State) ->
    {Keys, Later} = barrel_p2p_batch:take(?LINES, Unlogged),
    lists:foreach(fun(Key) -> barrel_p2p_entity_stats:log_loss(Spec, Key, unread_write) end, Keys),
    {noreply, schedule_log(State#state{unlogged = Later})};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec terminate(term(), #state{}) -> ok.
terminate(_Reason, #state{unsent = Unsent} = State) ->
    log_total(add_findings(Unsent, State)).

%%%===================================================================
%%% Internal
%%%===================================================================

list_nodes(Name) ->
    Nodes = barrel_p2p_rings:list_nodes(Name),
    lists:usort(Nodes) ++ ([node()] -- Nodes).

send([], _Name, _Findings) ->
    ok;
send([Node | Others], Name, Findings) ->
    case barrel_p2p_remote:multicall([Node], ?MODULE, accept, [Name, Findings], ?REPLY_MS) of
        [{ok, ok}] -> ok;
        [_Gone] -> send(Others, Name, Findings)
    end.

add_findings(Findings, #state{spec = #{name := Name}, list = List} = State) ->
    Keys = barrel_p2p_entity_loss_list:add(List, Name, Findings),
    add_to_report(Keys, State).

add_to_report([], State) ->
    State;
add_to_report(Keys, #state{spec = Spec, unlogged = Unlogged, count = Count} = State) ->
    lists:foreach(fun(Key) -> barrel_p2p_entity_stats:count_loss(Spec, Key, unread_write) end, Keys),
    Added = State#state{unlogged = Keys ++ Unlogged, count = Count + length(Keys)},
    case Unlogged of
        [] -> schedule_log(Added);
        _ -> Added
    end.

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
        remedy => <<"barrel_p2p losses lists the keys, on each node of these entities">>
    }).
