%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc An application for both versions: counters in a singleton and in a named ring, entities in
%%% several stores, a worker of a queue, and clients that keep calling them and setting jobs.
%%%
%%% All of them append to {@link compat_records}, from which the test reads the outcome.
-module(compat_workload).

%% API: on a node
-export([launch/3, start_clients/1, stop_clients/0]).
%% API: the records
-export([missing_work/3, failures/1, wrong_counts/1, missing_jobs/1]).
%% Callbacks
-export([start/2, stop/1, init/1, start_process/1, run_job/3]).

-type records() :: [{Ms :: integer(), node(), Fact :: tuple()}].
-type arguments() :: {[barrel_p2p_entity:store()], Servers :: [node()]}.

-define(RECORDS, compat_records).
-define(PARTITIONS, 16).
-define(ENTITY_KEYS, 16).
-define(SINGLETON_BYTES, (3 bsl 20)).
-define(PARTITION_BYTES, (64 bsl 10)).
-define(CALL_MS, 25000).
%% The time between two requests of a client, and the duration of a job.
-define(PAUSE_MS, 20).
-define(JOB_MS, 10).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Starts the application, with entities in each store. A Raft group has these servers.
-spec launch(Records :: file:filename(), [barrel_p2p_entity:store()], Servers :: [node()]) -> ok.
launch(Records, Stores, Servers) ->
    ok = ?RECORDS:open(Records),
    Keys = [{applications, [barrel_p2p]}, {mod, {?MODULE, {Stores, Servers}}}],
    ok = application:load({application, ?MODULE, Keys}),
    application:start(?MODULE, permanent).

%% @doc Adds the clients to the application.
-spec start_clients([barrel_p2p_entity:store()]) -> ok.
start_clients(Stores) ->
    Targets = [singleton, ring, queue | [{entity, name(Store)} || Store <- Stores]],
    lists:foreach(fun(Target) -> {ok, _} = supervisor:start_child(?MODULE, process_spec({client, Target})) end, Targets).

%% @doc Returns when the clients of this node have recorded their last request.
-spec stop_clients() -> ok.
stop_clients() ->
    Clients = [Id || {{client, _} = Id, _, _, _} <- supervisor:which_children(?MODULE)],
    lists:foreach(fun(Id) -> ok = supervisor:terminate_child(?MODULE, Id) end, Clients).

%% @doc Returns `[]' if each node has called every counter, had an answer from every node, and run a job.
-spec missing_work([node()], [barrel_p2p_entity:store()], records()) -> [tuple()].
missing_work(Nodes, Stores, Records) ->
    Entities = [{name(Store), Key} || Store <- Stores, Key <- lists:seq(1, ?ENTITY_KEYS)],
    Calls = [{called, Id} || Id <- [singleton | lists:seq(0, ?PARTITIONS - 1)] ++ Entities],
    Answers = [{answer_from, Node} || Node <- Nodes],
    Expected = [{Node, Work} || Node <- Nodes, Work <- [ran | Calls ++ Answers]],
    Expected -- [{Node, Work} || {_, Node, Fact} <- Records, Work <- to_work(Fact)].

to_work({counted, Id, _Count, Holder}) -> [{called, Id}, {answer_from, Holder}];
to_work({ran, _Key}) -> [ran];
to_work(_Fact) -> [].

%% @doc Returns the requests of clients that have failed.
-spec failures(records()) -> records().
failures(Records) ->
    [Record || {_, _, {failed, _}} = Record <- Records].

%% @doc Returns the counters whose answers are not 1, 2, 3 and so on, with the answers that do not fit.
%% A lost state repeats an answer, and a request that ran twice skips one.
-spec wrong_counts(records()) -> #{term() => [pos_integer()]}.
wrong_counts(Records) ->
    Answers = [{Id, Count} || {_, _, {counted, Id, Count, _}} <- Records],
    ById = maps:groups_from_list(fun({Id, _}) -> Id end, fun({_, Count}) -> Count end, Answers),
    Wrong = maps:map(fun(_, Counts) -> Counts -- lists:seq(1, length(Counts)) end, ById),
    maps:filter(fun(_, Counts) -> Counts =/= [] end, Wrong).

%% @doc Returns the jobs that were accepted and have not run.
-spec missing_jobs(records()) -> [term()].
missing_jobs(Records) ->
    [Key || {_, _, {queued, Key}} <- Records] -- [Key || {_, _, {ran, Key}} <- Records].

%%%===================================================================
%%% Callbacks
%%%===================================================================

-spec start(application:start_type(), arguments()) -> supervisor:startlink_ret().
start(_Type, Arguments) ->
    supervisor:start_link({local, ?MODULE}, ?MODULE, Arguments).

-spec stop([]) -> ok.
stop(_State) ->
    ok.

-spec init(arguments()) -> {ok, {supervisor:sup_flags(), [supervisor:child_spec()]}}.
init({Stores, Servers}) ->
    Singleton = barrel_p2p_singleton:child_spec(#{
        name => singleton,
        start => {compat_counter, start_link, [?SINGLETON_BYTES, singleton]}
    }),
    Ring = barrel_p2p_shard_children:child_spec(#{
        ring => counters,
        partitions => ?PARTITIONS,
        start => {compat_counter, start_link, [?PARTITION_BYTES]}
    }),
    Common = #{module => compat_callbacks, partitions => ?PARTITIONS},
    Groups = [barrel_p2p_raft:child_spec(#{name => Group, servers => Servers}) || {raft, Group} <- Stores],
    Entities = [barrel_p2p_entity:child_spec(Common#{name => name(Store), store => Store}) || Store <- Stores],
    {ok, {#{intensity => 0}, Groups ++ [Singleton, Ring, worker_spec()] ++ Entities}}.

-spec run_job(Key :: term(), job, Info :: map()) -> ok.
run_job(Key, job, _Info) ->
    timer:sleep(?JOB_MS),
    ?RECORDS:write({ran, Key}).

-spec start_process({client, term()}) -> {ok, pid()}.
start_process(Id) ->
    proc_lib:start_link(erlang, apply, [fun init_process/1, [Id]]).

%%%===================================================================
%%% Internal
%%%===================================================================

name(memory) -> in_memory;
name({map, _}) -> in_map;
name({raft, _}) -> in_raft.

worker_spec() ->
    barrel_p2p_queue:child_spec(#{queue => jobs, run => {?MODULE, run_job}}).

process_spec(Id) ->
    #{id => Id, start => {?MODULE, start_process, [Id]}, shutdown => infinity}.

%% A stop ends a client only between two requests.
init_process({client, Client}) ->
    _ = process_flag(trap_exit, true),
    ok = proc_lib:init_ack({ok, self()}),
    run_client(Client, 1).

run_client(Client, Number) ->
    try send_request(Client, Number) of
        Fact -> ok = ?RECORDS:write(Fact)
    catch
        Class:Reason -> ok = ?RECORDS:write({failed, {Client, Class, Reason}})
    end,
    receive
        {'EXIT', _Supervisor, shutdown} -> exit(shutdown)
    after ?PAUSE_MS ->
        run_client(Client, Number + 1)
    end.

send_request(singleton, _Number) ->
    {Count, Holder} = barrel_p2p_singleton:call(singleton, add, ?CALL_MS),
    {counted, singleton, Count, Holder};
send_request(ring, Number) ->
    {Count, Holder} = barrel_p2p_shard_children:call(counters, Number, add, ?CALL_MS),
    {counted, erlang:phash2(Number, ?PARTITIONS), Count, Holder};
send_request({entity, Name}, Number) ->
    Key = 1 + Number rem ?ENTITY_KEYS,
    {Count, Holder} = barrel_p2p_entity:call(Name, Key, {add, 0}, ?CALL_MS),
    {counted, {Name, Key}, Count, Holder};
send_request(queue, Number) ->
    Key = {node(), erlang:system_info(creation), Number},
    %% some jobs become due after their node has stopped
    ok = barrel_p2p:remind_after(Key, (Number rem 4) * 1000, job, #{queue => jobs}),
    {queued, Key}.
