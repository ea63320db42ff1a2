%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Runs one child in the whole cluster, on the node of the leader of a name.
%%%
%%% Each node that may run the child has this process in a supervisor. The process is the candidate. It starts the child
%%% when it is elected, and stops the child when it is revoked. docs/concepts/leadership.md has an example.
-module(barrel_p2p_singleton).
-behaviour(gen_server).

%% API
-export([child_spec/1, start_link/1, whereis/1]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-compile({no_auto_import, [whereis/1]}).

-export_type([options/0]).

%% `restart', `shutdown' and `type' are those of the child, as in a child specification.
-type options() ::
    #{
        name := term(),
        start := {module(), Function :: atom(), Arguments :: [term()]},
        priority => integer(),
        quorum => barrel_p2p_election:quorum(),
        restart => permanent | transient,
        shutdown => brutal_kill | timeout(),
        type => worker | supervisor
    }
    | [{atom(), term()}].

-record(state, {
    name :: term(),
    candidacy :: pid(),
    children :: barrel_p2p_children:children()
}).

%% Nodes that start together see each other's candidacies within this time, so only one of them starts the child.
-define(DELAY_MS, 500).
-define(CALL_MS, 5000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns a child specification. Elixir's supervisors call this for `{:barrel_p2p_singleton, options}'.
-spec child_spec(options()) -> supervisor:child_spec().
child_spec(Options) ->
    Name = [Name || {ok, _, #{name := Name}} <- [barrel_p2p_children:parse_options(Options)]],
    %% the shutdown time of the child applies
    #{id => list_to_tuple([?MODULE | Name]), start => {?MODULE, start_link, [Options]}, shutdown => infinity}.

%% @doc Starts the candidate of this node. The errors are those of {@link barrel_p2p_leader:lead/2}, and `missing_option'.
%%
%% The process exits with `{child_failed, Reason}' if the child does not start, or exits more than three times in five
%% seconds. Another node then takes over.
-spec start_link(options()) -> {ok, pid()} | {error, barrel_p2p_leader:error() | {missing_option, name | start} | term()}.
start_link(Options) ->
    case barrel_p2p_children:parse_options(Options) of
        {ok, Spec, #{name := Name} = Others} ->
            Election = maps:remove(name, Others),
            case barrel_p2p_leader:check_options(Election) of
                ok -> gen_server:start_link(?MODULE, {Name, Election, Spec}, []);
                {error, _} = Error -> Error
            end;
        {ok, _, _} ->
            {error, {missing_option, name}};
        {error, _} = Error ->
            Error
    end.

%% @doc Returns the child, on any node. Asks the leader, so it opens a channel and may wait for five seconds. Returns
%% `undefined' if there is no leader, the leader does not answer, or the child is not running.
-spec whereis(Name :: term()) -> pid() | undefined.
whereis(Name) ->
    case barrel_p2p_leader:leader(Name) of
        {ok, _Node, Leader} ->
            try
                gen_server:call(Leader, whereis, ?CALL_MS)
            catch
                exit:{_, {gen_server, call, _}} -> undefined
            end;
        {error, no_leader} ->
            undefined
    end.

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init({Name :: term(), barrel_p2p_leader:options(), barrel_p2p_children:spec()}) -> {ok, #state{}} | {stop, term()}.
init({Name, Election, #{shutdown := Shutdown} = Spec}) ->
    _ = process_flag(trap_exit, true),
    Children = barrel_p2p_children:new(Spec),
    Options = Election#{stop_ms => stop_ms(Shutdown), supervisor => barrel_p2p_children:supervisor(Children), delay_ms => ?DELAY_MS},
    case barrel_p2p_leader:enter(Name, Options) of
        {ok, Candidacy, Role} ->
            _ = erlang:monitor(process, Candidacy),
            _ = [self() ! {barrel_p2p_leader, Name, {elected, Fence}} || {leader, Fence} <- [Role]],
            {ok, #state{name = Name, candidacy = Candidacy, children = Children}};
        {error, Reason} ->
            {stop, Reason}
    end.

stop_ms(brutal_kill) -> 0;
stop_ms(Ms) -> Ms.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}}.
handle_call(whereis, _From, #state{children = Children} = State) ->
    case barrel_p2p_children:list(Children) of
        [{_, Pid}] -> {reply, Pid, State};
        [] -> {reply, undefined, State}
    end;
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(_Message, State) ->
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}} | {stop, term(), #state{}}.
handle_info({barrel_p2p_leader, _, {elected, _Fence}}, #state{name = Name, children = Children} = State) ->
    %% the message can be older than a revocation
    case barrel_p2p_leader:is_leader(Name) of
        true -> continue(barrel_p2p_children:start(Name, [], Children), State);
        false -> {noreply, State}
    end;
handle_info({barrel_p2p_leader, _, revoked}, #state{name = Name, candidacy = Candidacy, children = Children} = State) ->
    Stopped = barrel_p2p_children:stop(Name, Children),
    ok = barrel_p2p_candidacy:confirm_stopped(Candidacy),
    {noreply, State#state{children = Stopped}};
handle_info({'DOWN', _Monitor, process, Candidacy, Reason}, #state{candidacy = Candidacy} = State) ->
    {stop, {shutdown, {candidacy_ended, Reason}}, State};
handle_info(Message, #state{children = Children} = State) ->
    continue(barrel_p2p_children:handle_info(Message, Children), State).

continue({ok, Children}, State) -> {noreply, State#state{children = Children}};
continue({error, Reason}, State) -> {stop, Reason, State}.

-spec terminate(term(), #state{}) -> ok.
terminate(_Reason, #state{children = Children}) ->
    barrel_p2p_children:terminate(Children).
