%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Runs one child for each partition that this node owns. docs/concepts/placement.md has an example.
%%%
%%% The next owner of a partition starts its child when this process has stopped the previous one.
-module(barrel_p2p_shard_children).
-behaviour(gen_server).

%% API
-export([child_spec/1, start_link/1, which_children/1]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-export_type([options/0]).

%% The partition is appended to `Arguments'. The other keys are those of the children, as in a child specification.
-type options() ::
    #{
        start := {module(), Function :: atom(), Arguments :: [term()]},
        restart => permanent | transient,
        shutdown => brutal_kill | timeout(),
        type => worker | supervisor
    }
    | [{atom(), term()}].

-type state() :: barrel_p2p_children:children().

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns a child specification. Elixir's supervisors call this for `{:barrel_p2p_shard_children, options}'.
-spec child_spec(options()) -> supervisor:child_spec().
child_spec(Options) ->
    Start = [Start || {ok, #{start := Start}, _} <- [barrel_p2p_children:parse_options(Options)]],
    %% the shutdown time of the children applies
    #{id => list_to_tuple([?MODULE | Start]), start => {?MODULE, start_link, [Options]}, shutdown => infinity}.

%% @doc Starts the process. It exits with `{child_failed, Reason}' if a child does not start, or if the children exit
%% more than three times in five seconds.
-spec start_link(options()) -> {ok, pid()} | {error, {invalid_option, term()} | {missing_option, start} | not_started | term()}.
start_link(Options) ->
    case {barrel_p2p_children:parse_options(Options), whereis(barrel_p2p_shard_server)} of
        {{error, _} = Error, _} -> Error;
        {{ok, _, Others}, _} when map_size(Others) > 0 -> {error, {invalid_option, hd(maps:to_list(Others))}};
        {_, undefined} -> {error, not_started};
        {{ok, Spec, _}, _} -> gen_server:start_link(?MODULE, Spec, [])
    end.

%% @doc Returns the running children of this node, by partition.
-spec which_children(pid()) -> [{barrel_p2p_ring:partition(), pid()}].
which_children(Pid) ->
    gen_server:call(Pid, which_children, infinity).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init(barrel_p2p_children:spec()) -> {ok, state()}.
init(Spec) ->
    _ = process_flag(trap_exit, true),
    _ = erlang:monitor(process, barrel_p2p_shard_server),
    ok = barrel_p2p_shard_server:subscribe(self(), confirming),
    {ok, barrel_p2p_children:new(Spec)}.

-spec handle_call(term(), gen_server:from(), state()) -> {reply, term(), state()}.
handle_call(which_children, _From, Children) ->
    {reply, barrel_p2p_children:list(Children), Children};
handle_call(_Request, _From, Children) ->
    {reply, {error, unknown_call}, Children}.

-spec handle_cast(term(), state()) -> {noreply, state()}.
handle_cast(_Message, Children) ->
    {noreply, Children}.

-spec handle_info(term(), state()) -> {noreply, state()} | {stop, term(), state()}.
handle_info({barrel_p2p_shard, {acquired, Partition}}, Children) ->
    continue(barrel_p2p_children:start(Partition, [Partition], Children), Children);
handle_info({barrel_p2p_shard, {released, Partition}}, Children) ->
    Stopped = barrel_p2p_children:stop(Partition, Children),
    ok = barrel_p2p_shard_server:confirm(Partition),
    {noreply, Stopped};
handle_info({'DOWN', _Monitor, process, {barrel_p2p_shard_server, _}, Reason}, Children) ->
    {stop, {shutdown, {placement_ended, Reason}}, Children};
handle_info(Message, Children) ->
    continue(barrel_p2p_children:handle_info(Message, Children), Children).

continue({ok, Children}, _Before) -> {noreply, Children};
continue({error, Reason}, Before) -> {stop, Reason, Before}.

-spec terminate(term(), state()) -> ok.
terminate(_Reason, Children) ->
    barrel_p2p_children:terminate(Children).
