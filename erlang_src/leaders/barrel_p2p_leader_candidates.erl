%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The candidates of all nodes, by name.
%%%
%%% Each candidacy is an internal entry ({@link barrel_p2p_entries}). This process writes the entries of the local
%%% candidacies, and keeps those of other nodes in a table. After a change it sends `changed' to the local
%%% {@link barrel_p2p_leader_candidacy} of that name.
%%%
%%% Names stay encoded, so the candidates of other nodes create no atoms. The table and the entries outlive this
%%% process, and the next one continues with them.
-module(barrel_p2p_leader_candidates).
-behaviour(gen_server).

%% Reading
-export([key/1, others/1, find_own/1, keys/0, list/0, is_used/0]).
%% Writing, by a candidacy
-export([add/2, publish/2, set_own/3]).
%% Internal
-export([create_table/0, start_link/0, sync/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-export_type([key/0]).

%% An encoded name.
-type key() :: binary().
-type candidate() :: barrel_p2p_leader_election:candidate().
-type id() :: barrel_p2p_entries:id().

-record(state, {
    subscription :: barrel_p2p_entries:subscription(),
    own = #{} :: #{key() => {Candidacy :: pid(), id()}},
    %% the calls of `add/2' that wait for the registry
    adding = #{} :: #{id() => gen_server:from()},
    remote = #{} :: #{{node(), id()} => {key(), Incarnation :: non_neg_integer() | undefined}},
    %% the names that have a candidate with a quorum
    leased = #{} :: #{key() => []},
    %% the highest fence that was reported to barrel_p2p_fences
    observed = -1 :: integer()
}).

%% {{remote, key()}, #{{node(), id()} => candidate()}}
%% {{own, key()}, Candidacy :: pid(), candidate(), Expiry :: integer() | infinity, id()}, which the candidacy updates
-define(TABLE, ?MODULE).
%% With the fields of a candidate, a name of this size fits an entry.
-define(MAX_NAME_BYTES, 61440 - 1024).
%% A gossip node that restarts has a new incarnation, which ends its entries. It writes them again within this time.
-define(REWRITE_MS, 3000).

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Encodes a name.
-spec key(Name :: term()) -> {ok, key()} | {error, too_large | too_deep}.
key(Name) ->
    case barrel_p2p_canonical:check_key(Name, ?MAX_NAME_BYTES) of
        ok -> check_size(barrel_p2p_canonical:encode(Name));
        {error, _} = Refusal -> Refusal
    end.

check_size(Key) when byte_size(Key) =< ?MAX_NAME_BYTES -> {ok, Key};
check_size(_Key) -> {error, too_large}.

%% @doc Returns the candidates on other reachable nodes.
-spec others(key()) -> [candidate()].
others(Key) ->
    maps:values(remote_row(Key)).

%% @doc Returns the local candidacy and its state. After its lease has expired the status is never `leading', even
%% if the process of the candidacy has not run since.
-spec find_own(key()) -> {ok, Candidacy :: pid(), candidate()} | error.
find_own(Key) ->
    case {lookup({own, Key}), erlang:monotonic_time(millisecond)} of
        {[{_, Candidacy, #{status := leading} = Own, Expiry, _}], Now} when Now >= Expiry -> {ok, Candidacy, Own#{status := waiting}};
        {[{_, Candidacy, Own, _, _}], _} -> {ok, Candidacy, Own};
        {[], _} -> error
    end.

%% @doc Returns the names that have a candidate on a reachable node.
-spec keys() -> [key()].
keys() ->
    lists:usort(barrel_p2p_ets:select(?TABLE, [{{{remote, '$1'}, '_'}, [], ['$1']}, {{{own, '$1'}, '_', '_', '_', '_'}, [], ['$1']}])).

%% @doc Returns the candidates of all names, with those of this node.
-spec list() -> [candidate()].
list() ->
    lists:flatmap(fun list/1, keys()).

list(Key) ->
    case find_own(Key) of
        {ok, _Candidacy, Own} -> [Own | others(Key)];
        error -> others(Key)
    end.

%% @doc Whether this node has a candidate.
-spec is_used() -> boolean().
is_used() ->
    lists:any(fun(Key) -> find_own(Key) =/= error end, keys()).

remote_row(Key) ->
    case lookup({remote, Key}) of
        [{_, Candidates}] -> Candidates;
        [] -> #{}
    end.

lookup(Row) ->
    try
        ets:lookup(?TABLE, Row)
    catch
        %% the application is not running
        error:badarg -> []
    end.

%%%===================================================================
%%% Writing
%%%===================================================================

%% @doc Makes the caller the local candidacy of a name, until it exits. After an error the caller must exit.
-spec add(key(), candidate()) -> ok | {error, full | {exists, Candidacy :: pid()}}.
add(Key, Candidate) ->
    gen_server:call(?MODULE, {add, Key, Candidate}, infinity).

%% @doc Sends a new state of the caller's candidacy to the other nodes. Asynchronous.
-spec publish(key(), candidate()) -> ok.
publish(Key, Candidate) ->
    gen_server:cast(?MODULE, {publish, Key, self(), Candidate}).

%% @doc Shows a new state of the caller's candidacy on this node. `Expiry' is in monotonic milliseconds.
-spec set_own(key(), candidate(), Expiry :: integer() | infinity) -> ok.
set_own(Key, Candidate, Expiry) ->
    try ets:update_element(?TABLE, {own, Key}, [{3, Candidate}, {4, Expiry}]) of
        _ -> ok
    catch
        %% the owner of the table has crashed, and the caller is being stopped
        error:badarg -> ok
    end.

%% @private The supervisor of the application calls this and owns the table.
-spec create_table() -> ok.
create_table() ->
    ?TABLE = ets:new(?TABLE, [named_table, public, {read_concurrency, true}]),
    barrel_p2p_dist_drain:need_channels(leases, false).

%% @private
-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @private Returns when the updates that were sent to this process are in the table.
-spec sync() -> ok.
sync() ->
    gen_server:call(?MODULE, sync, infinity).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    ok = barrel_p2p_coordination:add_server(?MODULE),
    ok = barrel_p2p_listeners:add(barrel_p2p_quorum, ?MODULE),
    Rows = ets:tab2list(?TABLE),
    Entries = [{Id, {Key, Candidate}} || {{own, Key}, _, Candidate, _, Id} <- Rows],
    {ok, Subscription, _Monitor} = barrel_p2p_entries:subscribe(barrel_p2p_entries:space(leaders, <<>>), Entries),
    Own = maps:from_list([{Key, {monitor_candidacy(Key, Pid), Id}} || {{own, Key}, Pid, _, _, Id} <- Rows]),
    Remote = maps:from_list([{Entry, {Key, incarnation(Node)}} || {{remote, Key}, Row} <- Rows, {Node, _} = Entry <- maps:keys(Row)]),
    State = #state{subscription = Subscription, own = Own, remote = Remote},
    ok = notify(maps:keys(Own), State),
    {ok, track_quorums(keys(), State)}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}} | {noreply, #state{}}.
handle_call({add, Key, Candidate}, {Pid, _} = From, #state{own = Own} = State) ->
    case [Other || #{Key := {Other, _}} <- [Own], Other =/= Pid, is_process_alive(Other)] of
        [Other] -> {reply, {error, {exists, Other}}, State};
        [] -> {noreply, add_own(Key, Pid, Candidate, From, remove_own(Key, State))}
    end;
handle_call(sync, _From, State) ->
    {reply, ok, State};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast({publish, Key, Pid, Candidate}, #state{subscription = Subscription, own = Own} = State) ->
    case Own of
        #{Key := {Pid, Id}} -> barrel_p2p_entries:set(Subscription, [{Id, {Key, Candidate}}]);
        #{} -> ok
    end,
    {noreply, State};
handle_cast(refresh, #state{own = Own} = State) ->
    ok = notify(maps:keys(Own), State),
    {noreply, State};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({barrel_p2p_entries, Update}, #state{subscription = Subscription, remote = Before} = State) ->
    Events = barrel_p2p_entries:to_events(Update, fun() -> maps:keys(Before) end),
    Written = write_rows(lists:foldl(fun apply_event/2, {#{}, Before}, Events), State),
    ok = barrel_p2p_entries:ack(Subscription),
    {noreply, Written};
handle_info({not_rewritten, Entry, Known}, #state{remote = Remote} = State) when map_get(Entry, Remote) =:= Known ->
    {noreply, write_rows(remove_remote(Entry, {#{}, Remote}), State)};
handle_info({barrel_p2p_entries_written, Id, Result}, #state{adding = Adding} = State) when is_map_key(Id, Adding) ->
    gen_server:reply(map_get(Id, Adding), Result),
    {noreply, State#state{adding = maps:remove(Id, Adding)}};
handle_info({{candidacy_down, Key}, _Monitor, process, Pid, _Reason}, #state{own = Own} = State) ->
    case Own of
        #{Key := {Pid, _}} -> {noreply, remove_own(Key, State)};
        _ -> {noreply, State}
    end;
handle_info({not_rewritten, _Entry, _Replaced}, State) ->
    {noreply, State};
handle_info({barrel_p2p_entries_written, _FormerId, _Result}, State) ->
    {noreply, State};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%%%===================================================================
%%% Local candidacies
%%%===================================================================

add_own(Key, Pid, Candidate, From, #state{subscription = Subscription, own = Own, adding = Adding} = State) ->
    Id = erlang:unique_integer([positive, monotonic]),
    true = ets:insert(?TABLE, {{own, Key}, Pid, Candidate, infinity, Id}),
    ok = barrel_p2p_entries:put(Subscription, Id, [{Id, {Key, Candidate}}]),
    track_quorums([Key], State#state{own = Own#{Key => {monitor_candidacy(Key, Pid), Id}}, adding = Adding#{Id => From}}).

monitor_candidacy(Key, Pid) ->
    _ = erlang:monitor(process, Pid, [{tag, {candidacy_down, Key}}]),
    Pid.

%% No winner waits for a candidate that has yielded, whatever its status.
from_entry(#{yielded := true} = Candidate) -> Candidate#{status := waiting};
from_entry(Candidate) -> Candidate.

remove_own(Key, #state{subscription = Subscription, own = Own} = State) ->
    case maps:take(Key, Own) of
        {{_Pid, Id}, Rest} ->
            true = ets:delete(?TABLE, {own, Key}),
            ok = barrel_p2p_entries:remove(Subscription, [Id]),
            track_quorums([Key], State#state{own = Rest});
        error ->
            State
    end.

notify(Keys, #state{own = Own}) ->
    lists:foreach(fun({Pid, _Id}) -> Pid ! changed end, maps:values(maps:with(Keys, Own))).

track_quorums(Keys, #state{leased = Before} = State) ->
    Leased = maps:merge(maps:without(Keys, Before), maps:from_keys(lists:filter(fun has_quorum/1, Keys), [])),
    case {barrel_p2p_coordination:uses_leases(), map_size(Leased) > 0} of
        {now, false} -> ok = set_uses_leases(earlier);
        {When, true} when When =/= now -> ok = set_uses_leases(now);
        _ -> ok
    end,
    State#state{leased = Leased}.

has_quorum(Key) ->
    lists:any(fun(#{quorum := Quorum}) -> Quorum =/= none end, list(Key)).

set_uses_leases(When) ->
    ok = barrel_p2p_coordination:set_uses_leases(When),
    barrel_p2p_dist_drain:need_channels(leases, When =:= now).

%%%===================================================================
%%% Other nodes
%%%===================================================================

%% `Rows' collects the changed rows, so that readers see all changes of a name in one update at once.
apply_event({remove, Node, Id}, {Rows, Remote} = Before) ->
    case Remote of
        #{{Node, Id} := {Key, Incarnation} = Known} ->
            case is_rewritten(map_get({Node, Id}, current_row(Key, Rows)), Incarnation, incarnation(Node)) of
                true ->
                    _ = erlang:send_after(?REWRITE_MS, self(), {not_rewritten, {Node, Id}, Known}),
                    Before;
                false ->
                    remove_remote({Node, Id}, Before)
            end;
        _ ->
            Before
    end;
apply_event({put, Node, Id, Value}, Before) ->
    {Rows, Remote} = remove_remote({Node, Id}, Before),
    case decode(Node, Value) of
        {ok, Key, Candidate} ->
            {Rows#{Key => maps:put({Node, Id}, Candidate, current_row(Key, Rows))}, Remote#{{Node, Id} => {Key, incarnation(Node)}}};
        error ->
            {Rows, Remote}
    end;
apply_event({broadcast, Body}, Unchanged) ->
    ok = barrel_p2p_voters:handle_broadcast(Body),
    Unchanged.

%% The work of a leader continues while its gossip node restarts, so no other candidate may begin.
is_rewritten(#{status := Status}, Before, Now) ->
    Status =/= waiting andalso is_integer(Before) andalso is_integer(Now) andalso Now > Before.

incarnation(Node) ->
    case barrel_p2p_directory:lookup(Node) of
        {ok, #{status := up, incarnation := Incarnation}} -> Incarnation;
        _ -> undefined
    end.

remove_remote(Entry, {Rows, Remote}) ->
    case maps:take(Entry, Remote) of
        {{Key, _}, Rest} -> {Rows#{Key => maps:remove(Entry, current_row(Key, Rows))}, Rest};
        error -> {Rows, Remote}
    end.

write_rows({Rows, Remote}, State) ->
    maps:foreach(fun write_row/2, Rows),
    Observed = observe_fences(lists:append([maps:values(Row) || Row <- maps:values(Rows)]), State),
    ok = notify(maps:keys(Rows), State),
    track_quorums(maps:keys(Rows), Observed#state{remote = Remote}).

observe_fences(Candidates, #state{observed = Observed} = State) ->
    case Candidates =/= [] andalso barrel_p2p_leader_election:highest_fence(Candidates) of
        Fence when is_integer(Fence), Fence > Observed ->
            ok = barrel_p2p_fences:observe(Fence),
            State#state{observed = Fence};
        _ ->
            State
    end.

current_row(Key, Rows) ->
    case Rows of
        #{Key := Row} -> Row;
        _ -> remote_row(Key)
    end.

decode(Node, Value) ->
    %% loaded first, so that the keys of a candidate do not count as new atoms
    {module, _} = code:ensure_loaded(barrel_p2p_leader_election),
    case barrel_p2p_term:decode(Value) of
        {ok, {Key, #{pid := Pid} = Candidate}} when is_binary(Key), is_pid(Pid), node(Pid) =:= Node ->
            case barrel_p2p_leader_election:is_candidate(Candidate) of
                true -> {ok, Key, from_entry(Candidate)};
                false -> error
            end;
        _ ->
            error
    end.

write_row(Key, Candidates) when map_size(Candidates) =:= 0 -> ets:delete(?TABLE, {remote, Key});
write_row(Key, Candidates) -> ets:insert(?TABLE, {{remote, Key}, Candidates}).
