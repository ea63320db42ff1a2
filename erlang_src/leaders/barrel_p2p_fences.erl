%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Keeps the highest fence of the cluster on disk, in a replicated map. One value covers all names.
%%%
%%% A fence is a key of the map, and not a value, because a later write of a lower value would replace a higher one.
%%% This process waits for the disk, so a caller that must not block uses {@link request/3}. One write covers
%%% all requests that have arrived during the previous one.
%%%
%%% A new fence is the clock of its node, or the highest known fence plus one if that is greater. The
%%% node stores it before it leads.
-module(barrel_p2p_fences).
-behaviour(gen_server).

%% API
-export([observe/1, issue/1, successor/1, request/3, highest_stored/0, is_fence/1, to_ms/1]).
%% Internal
-export([start_link/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-export_type([fence/0]).

%% 0 means that there was no leader yet.
-type fence() :: non_neg_integer().

-record(state, {
    map :: pid() | undefined,
    %% the highest fence that this process has written to disk
    durable = 0 :: fence(),
    %% the highest fence of another node; its write to the map may not have arrived
    observed = 0 :: fence(),
    %% the requests for the next write, newest first
    waiting = [] :: [{gen_server:from(), {issue | store, fence()}}],
    %% a failure has been logged, and no write has succeeded since
    logged = false :: boolean()
}).

-define(MAP, ?MODULE).
%% Several fences are kept, because a node can receive the removal of one before the write of the next.
-define(KEPT, 16).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Reports the fence of a candidate on another node, and makes this node a replica of the fences. Asynchronous.
-spec observe(fence()) -> ok.
observe(Fence) ->
    gen_server:cast(?MODULE, {observe, Fence}).

%% @doc Returns a new fence above `Seen' and all stored ones. A failure to write it is logged, and the fence is
%% returned anyway.
-spec issue(Seen :: fence()) -> fence().
issue(Seen) ->
    gen_server:call(?MODULE, {issue, Seen}, infinity).

%% @doc Returns the greater of the clock and `Highest + 1'.
-spec successor(Highest :: fence()) -> fence().
successor(Highest) ->
    max(barrel_p2p_hlc:pack(barrel_p2p_hlc:now()), Highest + 1).

%% @doc Writes a fence to disk unless a higher one is there, and reads the highest one. The reply for
%% `gen_server:check_response/3' is `{ok, Highest}' or `{error, Reason}'.
-spec request(fence(), Label :: term(), gen_server:request_id_collection()) -> gen_server:request_id_collection().
request(Fence, Label, Requests) ->
    gen_server:send_request(?MODULE, {store, Fence}, Label, Requests).

%% @doc Returns the highest fence in the map, without opening it. Reads only tables.
-spec highest_stored() -> fence().
highest_stored() ->
    lists:max([0 | stored()]).

%% @doc Whether a term of another node is a fence.
-spec is_fence(term()) -> boolean().
is_fence(Term) ->
    is_integer(Term) andalso Term >= 0 andalso Term < 1 bsl 64.

%% @doc Returns the time of the wall clock at which a fence was made, unless a higher one was known then.
-spec to_ms(fence()) -> WallMs :: non_neg_integer().
to_ms(Fence) ->
    Fence bsr 16.

%% @private
-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    {ok, #state{}}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}} | {noreply, #state{}}.
handle_call({Kind, _} = Request, From, #state{waiting = Waiting} = State) when Kind =:= issue; Kind =:= store ->
    %% the message arrives behind the requests that are in the mailbox
    _ = Waiting =:= [] andalso (self() ! write),
    {noreply, State#state{waiting = [{From, Request} | Waiting]}};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast({observe, Fence}, #state{observed = Observed} = State) ->
    Opened = open_map(State#state{observed = max(Fence, Observed)}),
    %% The map defers the writes of a node whose clock is ahead, so this node repeats them.
    case Fence > barrel_p2p_hlc:pack({hlc, clock_ms() + barrel_p2p_config:get(max_clock_drift_ms), 0}) of
        true -> {noreply, element(2, store(Fence, Opened))};
        false -> {noreply, Opened}
    end;
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info(write, #state{waiting = Waiting} = State) ->
    Opened = open_map(State#state{waiting = []}),
    {Requests, _} = lists:mapfoldr(fun choose_fence/2, highest(Opened), Waiting),
    {Result, Stored} = store(lists:max([0 | [Fence || {_, {_, Fence}} <- Requests]]), Opened),
    Highest = highest(Stored),
    lists:foreach(fun({From, Request}) -> gen_server:reply(From, to_reply(Request, Result, Highest)) end, lists:reverse(Requests)),
    {noreply, Stored};
handle_info({'DOWN', _Monitor, process, Map, _Reason}, #state{map = Map} = State) ->
    {noreply, State#state{map = undefined}};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

choose_fence({From, {issue, Seen}}, Highest) ->
    Fence = successor(max(Seen, Highest)),
    {{From, {issue, Fence}}, Fence};
choose_fence({_, {store, Fence}} = Request, Highest) ->
    {Request, max(Fence, Highest)}.

to_reply({issue, Fence}, _Result, _Highest) -> Fence;
to_reply({store, _}, ok, Highest) -> {ok, Highest};
to_reply({store, _}, Error, _Highest) -> Error.

%%%===================================================================
%%% The map
%%%===================================================================

open_map(#state{map = undefined} = State) ->
    case barrel_p2p_map_internal:open(?MAP) of
        {ok, Map} ->
            _ = erlang:monitor(process, Map),
            State#state{map = Map};
        {error, _} ->
            State
    end;
open_map(State) ->
    State.

highest(#state{durable = Durable, observed = Observed}) ->
    lists:max([Durable, Observed | stored()]).

clock_ms() ->
    barrel_p2p_hlc:wall_time(barrel_p2p_hlc:now()).

stored() ->
    lists:filter(fun is_fence/1, barrel_p2p_map:keys(?MAP)).

store(Fence, #state{durable = Durable, logged = Logged} = State) ->
    case barrel_p2p_map_internal:to_result(write(Fence, State)) of
        ok ->
            {ok, State#state{durable = max(Fence, Durable), logged = Logged andalso Fence =< Durable}};
        {error, Reason} = Error ->
            _ = Logged orelse log_failure(Reason),
            {Error, State#state{logged = true}}
    end.

write(_Fence, #state{map = undefined}) ->
    {error, not_listening};
%% Fails while the file is unreadable or was not opened. It may then hold a higher fence than the map.
write(Fence, #state{map = Map, durable = Durable}) when Fence =< Durable ->
    case barrel_p2p_map:get(?MAP, unknown) of
        {error, _} = Error -> Error;
        _ -> barrel_p2p_map_server:await_open(Map)
    end;
write(Fence, _State) ->
    Result = barrel_p2p_map:put(?MAP, Fence, true),
    ok = remove_oldest(lists:sort(stored())),
    Result.

%% The replies are ignored: a fence that remains is removed after a later write.
remove_oldest(Fences) when length(Fences) > 2 * ?KEPT ->
    Oldest = lists:sublist(Fences, length(Fences) - ?KEPT),
    lists:foreach(fun(Fence) -> barrel_p2p_map:request_remove(?MAP, Fence, none, gen_server:reqids_new()) end, Oldest);
remove_oldest(_Fences) ->
    ok.

log_failure(Reason) ->
    barrel_p2p_log:report(warning, "the fence of a leader cannot be kept on disk", #{
        reason => Reason,
        effect => <<
            "this node takes no part in elections with a quorum, unless it is the only voter; "
            "then, and without a quorum, fences rely on the clock after a restart"
        >>,
        remedy => <<
            "set node_dir (or barrel_p2p_map_data_dir, if you use it) "
            "to a directory that this node alone writes"
        >>
    }).
