%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc An application of a user, whose children a test chooses and orders: `carts' in a stored map,
%%% the singleton `tickets' and the queue `jobs' with a majority, and a `server' that is slow to stop.
%%% Jobs write their events into a journal that all nodes share.
-module(departure_app).
-behaviour(application).
-behaviour(supervisor).

%% API
-export([start_on/3, next_ticket/1, begin_held_job/1, release/2, read_journal/1, write_journal/2]).
%% Callbacks
-export([start/2, stop/1, init/1, run_job/3, start_server/0]).

-type child() :: carts | tickets | jobs | server.

-define(WAIT_MS, 60000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Starts the application. Its last child is the first to stop.
-spec start_on(node(), [child()], Journal :: file:filename()) -> ok.
start_on(Node, Children, Journal) ->
    Keys = [{applications, [barrel_p2p]}, {mod, {?MODULE, {shop_sup, Children}}}, {env, [{journal, Journal}]}],
    ok = cluster:call(Node, application, load, [{application, shop, Keys}]),
    cluster:call(Node, application, start, [shop]).

%% @doc Returns the count of the singleton, and its node.
-spec next_ticket(node()) -> {pos_integer(), node()}.
next_ticket(Node) ->
    cluster:call(Node, barrel_p2p_singleton, call, [tickets, next, ?WAIT_MS]).

%% @doc Adds a job that runs on this node until it is released as `held_job', and returns its key.
-spec begin_held_job(node()) -> {held, node(), pos_integer()}.
begin_held_job(Node) ->
    Ring = {barrel_p2p_queue, jobs},
    Members = cluster:call(Node, barrel_p2p, members, []),
    cluster:await_equal(Node, {barrel_p2p_rings, find, [Ring]}, {ok, 64, Members}, ?WAIT_MS),
    Key = cluster:run(Node, fun() ->
        Keys = [{held, Node, Number} || Number <- lists:seq(1, 1000)],
        {value, Own} = lists:search(fun(Key) -> barrel_p2p_shard:place(Ring, Key) =:= Node end, Keys),
        ok = barrel_p2p_queue:add(jobs, Own, {hold_in, os:getpid()}),
        Own
    end),
    cluster:await(Node, fun() -> is_pid(whereis(held_job)) end, ?WAIT_MS),
    Key.

%% @doc Lets a process that waits for the message `release' go on.
-spec release(node(), Name :: atom()) -> ok.
release(Node, Name) ->
    cluster:await(Node, fun() -> is_pid(whereis(Name)) end, ?WAIT_MS),
    peer:cast(cluster:peer(Node), erlang, send, [Name, release]).

%% @doc Returns the events of the jobs, oldest first.
-spec read_journal(file:filename()) -> [{Event :: atom(), Key :: term(), node()}].
read_journal(Journal) ->
    case file:consult(Journal) of
        {ok, Events} -> Events;
        {error, enoent} -> []
    end.

%% @doc Adds an event. Runs on a node.
-spec write_journal(Event :: atom(), Key :: term()) -> ok.
write_journal(Event, Key) ->
    {ok, Journal} = application:get_env(shop, journal),
    Line = io_lib:format("~w.~n", [{Event, Key, node()}]),
    file:write_file(Journal, iolist_to_binary(Line), [append]).

%%%===================================================================
%%% Callbacks
%%%===================================================================

start(_Type, {Name, Children}) ->
    supervisor:start_link({local, Name}, ?MODULE, Children).

stop(_State) ->
    ok.

init(Children) ->
    {ok, {#{intensity => 10}, [(to_spec(Child))#{id => Child} || Child <- Children]}}.

to_spec(carts) ->
    barrel_p2p_entity:child_spec(#{name => carts, module => compat_callbacks, store => {map, cart_states}});
to_spec(tickets) ->
    Start = {gen_server, start_link, [departure_tickets, [], []]},
    barrel_p2p_singleton:child_spec(#{name => tickets, start => Start, quorum => majority});
to_spec(jobs) ->
    barrel_p2p_queue:child_spec(#{queue => jobs, run => {?MODULE, run_job}, quorum => majority, timeout => 240000});
to_spec(server) ->
    #{start => {?MODULE, start_server, []}, shutdown => infinity}.

%% A held job ends with a write to the cart `last', and with the job `{sequel, Key}'.
run_job(Key, {hold_in, OsPid}, _Info) ->
    ok = write_journal(began, Key),
    case os:getpid() of
        OsPid -> hold(held_job);
        _OtherVm -> ok
    end,
    {_Count, _CartNode} = barrel_p2p_entity:call(carts, last, {add, Key}, ?WAIT_MS),
    %% in a stop of all nodes, the others may have gone
    ok = barrel_p2p_queue:add(jobs, {sequel, Key}, none, #{copies => 1}),
    write_journal(ended, Key);
run_job(Key, _Payload, _Info) ->
    ok = write_journal(began, Key),
    write_journal(ended, Key).

%% Stops when it is released as `server'.
start_server() ->
    Parent = self(),
    Pid = spawn_link(fun() ->
        process_flag(trap_exit, true),
        Parent ! {self(), started},
        receive
            {'EXIT', Parent, _Reason} -> hold(server)
        end
    end),
    receive
        {Pid, started} -> {ok, Pid}
    end.

hold(Name) ->
    true = register(Name, self()),
    receive
        release -> ok
    end.
