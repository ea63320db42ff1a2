%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Lets one process at a time check a key and then write it. Each node has this process, which
%%% grants the claims; {@link hold/3} runs in the caller.
%%%
%%% A claim ends with its holder, or when the node of its holder is unreachable. The process remembers
%%% the node of the last write, so that the next holder can fetch that write before its check.
-module(barrel_p2p_reminder_claims).
-behaviour(gen_server).

%% API
-export([start_link/0, hold/3]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-export_type([claim/0]).

%% `overtaken': a concurrent holder has written the key.
-type claim() :: {granted, Writers :: [node()]} | {overtaken, Writer :: node()} | busy.
-type outcome() :: written | unchanged.
%% The timer ends the record, and distinguishes two writes of one node.
-type write() :: {written | unknown, node(), Timer :: reference()}.

-record(state, {
    holders = #{} :: #{Hash :: binary() => {pid(), barrel_p2p_remote:monitor()}},
    writes = #{} :: #{Hash :: binary() => write()}
}).

%% Two callers whose members differ by one node still share a grantor.
-define(GRANTORS, 2).
-define(REPLY_MS, 3000).
-define(WAIT_MS, 15000).
-define(POLL_MS, 20).
%% Gossip or a sync has spread a write within this time.
-define(REMEMBER_MS, 60000).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Claims a name on two of `Nodes', and calls `Fun' with the answer. A node that is silent for 3 s
%% counts as granting, so both sides of a netsplit continue.
-spec hold(Name :: term(), Nodes :: [node()], fun((claim()) -> {outcome(), Result})) -> Result.
hold(Name, Nodes, Fun) ->
    Hash = erlang:md5(barrel_p2p_canonical:encode(Name)),
    %% All callers claim in this order, so they cannot deadlock.
    Ranked = barrel_p2p_ring_rendezvous:rank(erlang:phash2(Hash, 1024), Nodes),
    Candidates = lists:uniq(Ranked ++ [node()]),
    {Claim, Asked} = claim_all(Candidates, Hash, barrel_p2p_time:deadline(?WAIT_MS), [], []),
    try Fun(Claim) of
        {Outcome, Result} ->
            ok = release(Asked, Hash, Outcome),
            Result
    catch
        Class:Reason:Stack ->
            ok = release(Asked, Hash, unknown),
            erlang:raise(Class, Reason, Stack)
    end.

claim_all([Node | Rest], Hash, Deadline, Asked, Writers) when length(Asked) < ?GRANTORS ->
    case claim(Node, Hash, Deadline, first) of
        absent -> claim_all(Rest, Hash, Deadline, Asked, Writers);
        silent -> claim_all(Rest, Hash, Deadline, [{silent, Node} | Asked], Writers);
        {granted, More} -> claim_all(Rest, Hash, Deadline, [{answered, Node} | Asked], More ++ Writers);
        Refused -> {Refused, [{answered, Node} | Asked]}
    end;
claim_all(_Rest, _Hash, _Deadline, Asked, Writers) ->
    {{granted, lists:usort(Writers)}, Asked}.

claim(Node, Hash, Deadline, Seen) ->
    case {call(Node, {claim, Hash, self()}), barrel_p2p_time:time_left(Deadline)} of
        {{_, {written, Writer, _} = Write}, _} when Seen =/= first, Write =/= Seen ->
            {overtaken, Writer};
        {{granted, {_, Writer, _}}, _} ->
            {granted, [Writer]};
        {{granted, none}, _} ->
            {granted, []};
        {{taken, _}, 0} ->
            busy;
        {{taken, Write}, _} ->
            timer:sleep(1 + erlang:phash2(make_ref(), ?POLL_MS)),
            claim(Node, Hash, Deadline, Write);
        {absent, _} ->
            absent;
        _ ->
            silent
    end.

%% Waits for the answers, so that a later call does not count as concurrent.
release(Asked, Hash, Outcome) ->
    Request = {release, Hash, self(), Outcome},
    Release = fun
        ({answered, Node}) -> call(Node, Request);
        ({silent, Node}) -> barrel_p2p_remote:cast({?MODULE, Node}, Request)
    end,
    lists:foreach(Release, Asked).

call(Node, Request) ->
    try
        barrel_p2p_remote:call_server({?MODULE, Node}, Request, ?REPLY_MS)
    catch
        exit:{noproc, _} -> absent;
        exit:_ -> silent
    end.

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    {ok, #state{}}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {noreply, #state{}}.
handle_call(Request, From, State) ->
    {Reply, Next} = handle_request(Request, State),
    ok = barrel_p2p_remote:reply(From, Reply),
    {noreply, Next}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast({release, Hash, Pid, Outcome}, State) ->
    {noreply, end_claim(Hash, Pid, Outcome, State)};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({{holder_down, Hash, Pid}, _Monitor, process, _, _Reason}, State) ->
    {noreply, end_claim(Hash, Pid, unknown, State)};
handle_info({timeout, Timer, {forget, Hash}}, #state{writes = Writes} = State) ->
    case Writes of
        #{Hash := {_, _, Timer}} -> {noreply, State#state{writes = maps:remove(Hash, Writes)}};
        _ -> {noreply, State}
    end;
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

handle_request({claim, Hash, Pid}, #state{holders = Holders} = State) when is_pid(Pid) ->
    Write = maps:get(Hash, State#state.writes, none),
    case Holders of
        #{Hash := _} ->
            {{taken, Write}, State};
        _ ->
            Monitor = barrel_p2p_remote:monitor(Pid, {holder_down, Hash, Pid}),
            {{granted, Write}, State#state{holders = Holders#{Hash => {Pid, Monitor}}}}
    end;
handle_request({release, Hash, Pid, Outcome}, State) ->
    {ok, end_claim(Hash, Pid, Outcome, State)};
handle_request(_Request, State) ->
    {{error, unknown_call}, State}.

end_claim(Hash, Pid, Outcome, #state{holders = Holders, writes = Writes} = State) ->
    case maps:take(Hash, Holders) of
        {{Pid, Monitor}, Rest} ->
            ok = barrel_p2p_remote:demonitor(Monitor),
            #state{holders = Rest, writes = record_write(Hash, node(Pid), Outcome, Writes)};
        _ ->
            State
    end.

record_write(_Hash, _Node, unchanged, Writes) ->
    Writes;
record_write(Hash, Node, Outcome, Writes) ->
    Writes#{Hash => {Outcome, Node, erlang:start_timer(?REMEMBER_MS, self(), {forget, Hash})}}.
