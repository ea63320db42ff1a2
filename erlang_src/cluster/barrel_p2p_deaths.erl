%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The members whose VM has ended, by the evidence of {@link barrel_p2p_death_rule}.
%%%
%%% The process drives that rule with the events of the gossip node, and keeps the result in a
%%% table. The {@link barrel_p2p_listeners} get `changed' after each change.
%%%
%%% The broadcast of a vacancy misses the nodes that join later, or are behind a netsplit. So a node
%%% also publishes its newest deaths as an internal entry, unless other entries have them all.
-module(barrel_p2p_deaths).
-behaviour(gen_server).

%% API
-export([list/0, list_witnessed/0, of_unreachable/0]).
%% Internal
-export([start_link/0, put_member/2, handle_sign/2, notify/1, to_run/2]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-type run() :: barrel_p2p_death_rule:run().

-record(state, {
    rule :: barrel_p2p_death_rule:state(),
    subscription :: barrel_p2p_entries:subscription(),
    %% the entry of this node, and those of the others
    own = [] :: [run()],
    others = #{} :: #{node() => [run()]},
    %% the timer after which this node decides on its entry
    publish :: reference() | undefined
}).

-define(SPACE, barrel_p2p_entries:space(tags, <<"deaths">>)).
%% This number of runs fits an entry, even with the longest names.
-define(MAX_PUBLISHED, 64).
%% Nodes publish at a random time within this many milliseconds for each member, so that few do.
-define(SPREAD_MS, 50).
-define(EXPIRE_MS, 3600000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns the runs that have ended, each with its last incarnation in
%% {@link barrel_p2p_directory}. A name may occur several times, and may be up with another run.
-spec list() -> [{node(), Incarnation :: non_neg_integer()}].
list() ->
    to_list(read_ended()).

%% @doc Like {@link list/0}, but only the runs whose address was vacant before they were given up.
%% Only that is sure enough to give a voter up.
-spec list_witnessed() -> [{node(), Incarnation :: non_neg_integer()}].
list_witnessed() ->
    to_list(read_row(witnessed)).

to_list(Runs) ->
    lists:sort([{binary_to_atom(Name), Incarnation} || {{Name, _}, {_, Incarnation}} <- maps:to_list(Runs)]).

%% @doc Returns the unreachable members whose run has ended, each with the incarnation of its
%% endpoint and the time of {@link barrel_p2p_clock} at which this node has given it up.
-spec of_unreachable() -> [{node(), EndpointIncarnation :: non_neg_integer(), Ms :: integer()}].
of_unreachable() ->
    Offset = barrel_p2p_clock:now(millisecond) - erlang:monotonic_time(millisecond),
    [
        {binary_to_atom(Name), Started, Since + Offset}
     || {{Name, Started} = Run, {Since, _}} <- maps:to_list(read_ended()), is_unreachable(Run)
    ].

is_unreachable({Name, _} = Run) ->
    Node = binary_to_atom(Name),
    case barrel_p2p_directory:lookup(Node) of
        {ok, #{status := unreachable} = Member} -> to_run(Node, Member) =:= Run;
        _ -> false
    end.

%%%===================================================================
%%% Inputs
%%%===================================================================

%% @private
-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @private Reports a row of the directory.
-spec put_member(node(), barrel_p2p_directory:member()) -> ok.
put_member(Node, #{incarnation := Incarnation, status := Status} = Member) ->
    notify({member, to_run(Node, Member), Incarnation, Status}).

%% @private Reports a sign from the gossip node. Without `icmp_hints', a closed port is no vacancy.
-spec handle_sign(life | vacancy | closed_port, run()) -> ok.
handle_sign(closed_port, Run) ->
    case barrel_p2p_config:get(icmp_hints) of
        true -> notify({vacancy, Run});
        false -> ok
    end;
handle_sign(Sign, Run) ->
    notify({Sign, Run}).

%% @private
-spec notify(barrel_p2p_death_rule:event()) -> ok.
notify(Event) ->
    gen_server:cast(?MODULE, {event, Event}).

%% @private Returns the run that a row of the directory describes.
-spec to_run(node(), barrel_p2p_directory:member()) -> run().
to_run(Node, Member) ->
    {atom_to_binary(Node), barrel_p2p_directory:endpoint_incarnation(Member)}.

%%%===================================================================
%%% gen_server
%%%===================================================================

%% The supervisor restarts this process with `barrel_p2p_entries', and the gossip node with it.
-spec init([]) -> {ok, #state{}}.
init([]) ->
    {ok, Subscription, _Monitor} = barrel_p2p_entries:subscribe(?SPACE, []),
    _ = erlang:send_after(?EXPIRE_MS, self(), expire),
    State = #state{rule = barrel_p2p_death_rule:new(read_ended()), subscription = Subscription},
    {ok, State}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, {error, unknown_call}, #state{}}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast({event, Event}, State) ->
    {noreply, apply_event(Event, State)};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({barrel_p2p_entries, Update}, #state{others = Others} = State) ->
    Known = fun() -> [{Node, 0} || Node <- maps:keys(Others)] end,
    Next = lists:foldl(fun apply_entry/2, State, barrel_p2p_entries:to_events(Update, Known)),
    ok = barrel_p2p_entries:ack(State#state.subscription),
    {noreply, schedule_publish(Next)};
handle_info({timeout, Timer, publish}, #state{publish = Timer} = State) ->
    {noreply, publish(State#state{publish = undefined})};
handle_info(expire, State) ->
    _ = erlang:send_after(?EXPIRE_MS, self(), expire),
    {noreply, apply_event(expire, State)};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%%%===================================================================
%%% The table
%%%===================================================================

read_ended() ->
    read_row(ended).

read_row(Key) ->
    case barrel_p2p_rows:get(?MODULE, Key) of
        undefined -> #{};
        Ended -> Ended
    end.

apply_event(Event, #state{rule = Rule} = State) ->
    Next = barrel_p2p_death_rule:handle_event(Event, erlang:monotonic_time(millisecond), Rule),
    Ended = barrel_p2p_death_rule:ended(Next),
    case barrel_p2p_death_rule:ended(Rule) of
        Ended ->
            State#state{rule = Next};
        _Before ->
            ok = barrel_p2p_rows:put(?MODULE, ended, Ended),
            ok = barrel_p2p_rows:put(?MODULE, witnessed, barrel_p2p_death_rule:witnessed(Next)),
            ok = barrel_p2p_listeners:send(?MODULE, changed),
            schedule_publish(withdraw_outdated(State#state{rule = Next}))
    end.

%%%===================================================================
%%% The entries
%%%===================================================================

%% A run that stays in an entry counts only once, so that a sign of life outdates it. The evidence
%% of the other node may rest on a closed port.
apply_entry({put, Node, 0, Value}, #state{others = Others} = State) ->
    Runs = decode_runs(Value),
    New = Runs -- maps:get(Node, Others, []),
    lists:foreach(fun(Run) -> handle_sign(closed_port, Run) end, New),
    State#state{others = Others#{Node => Runs}};
apply_entry({remove, Node, 0}, #state{others = Others} = State) ->
    State#state{others = maps:remove(Node, Others)};
apply_entry(_OfALaterRelease, State) ->
    State.

decode_runs(Value) ->
    case barrel_p2p_term:decode(Value) of
        {ok, Runs} when length(Runs) =< ?MAX_PUBLISHED ->
            [Run || {Name, Number} = Run <- Runs, is_binary(Name), is_integer(Number)];
        _ ->
            []
    end.

schedule_publish(#state{publish = undefined} = State) ->
    Delay = rand:uniform(?SPREAD_MS * (barrel_p2p_directory:size() + 1)),
    State#state{publish = erlang:start_timer(Delay, self(), publish)};
schedule_publish(State) ->
    State.

publish(#state{rule = Rule, own = Own, others = Others} = State) ->
    OldestFirst = lists:keysort(2, maps:to_list(barrel_p2p_death_rule:ended(Rule))),
    Newest = lists:sublist([Run || {Run, _} <- lists:reverse(OldestFirst)], ?MAX_PUBLISHED),
    case Newest -- lists:append([Own | maps:values(Others)]) of
        [] -> State;
        _Unpublished -> set_entry(Newest, State)
    end.

withdraw_outdated(#state{rule = Rule, own = Own} = State) ->
    Ended = barrel_p2p_death_rule:ended(Rule),
    set_entry([Run || Run <- Own, is_map_key(Run, Ended)], State).

set_entry(Own, #state{own = Own} = State) ->
    State;
set_entry([], #state{subscription = Subscription} = State) ->
    ok = barrel_p2p_entries:remove(Subscription, [0]),
    State#state{own = []};
set_entry(Runs, #state{subscription = Subscription} = State) ->
    ok = barrel_p2p_entries:set(Subscription, [{0, Runs}]),
    State#state{own = Runs}.
