%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Decides which runs of other members have ended. This is a pure state machine.
%%%
%%% A <em>run</em> is one endpoint of a VM. It stays the same when that VM rejoins under a higher
%%% incarnation. A run has ended if membership has given it up, and a node has seen a
%%% <em>vacancy</em>: its port was closed, another run has answered at its address, or its endpoint
%%% has shut down. Neither suffices alone, because a netsplit causes the first, and the reload of a
%%% firewall the second.
%%%
%%% <pre>
%%%          unreachable, left or replaced
%%%     up -----------------------------------> silent
%%%    |  ^                                     |  ^
%%%    |  | life, or 30 s               vacancy |  | life
%%%    v  |                                     v  |
%%%   doubted --------------------------------> ended
%%%          unreachable, left or replaced
%%% </pre>
%%%
%%% A vacancy leads from `up' to `doubted'. A run whose record is up again is `up'.
%%%
%%% Only an end that comes from `doubted' is <em>witnessed</em>. The address of a silent run may have
%%% been given to another machine, while that run goes on behind a netsplit.
-module(barrel_p2p_death_rule).

%% API
-export([new/1, handle_event/3, ended/1, witnessed/1]).

-export_type([state/0, run/0, event/0, ended/0]).

-type ms() :: integer().
-type incarnation() :: non_neg_integer().
-type run() :: {Name :: binary(), EndpointIncarnation :: incarnation()}.
-type event() ::
    %% the directory has this row
    {member, run(), incarnation(), up | unreachable}
    %% the directory no longer has this name
    | {gone, Name :: binary()}
    %% the directory is lost, which says nothing about its members
    | cleared
    | {vacancy, run()}
    %% a refutation or a new link
    | {life, run()}
    | expire.
%% Each run has the time at which it was given up, and its last incarnation in the directory.
-type ended() :: #{run() => {ms(), incarnation()}}.

%% A run is in at most one of `up', `silent' and `ended'.
-record(state, {
    up = #{} :: #{Name :: binary() => {run(), incarnation()}},
    %% the recent vacancies of runs that are up, or whose record has not arrived yet
    doubted = #{} :: #{run() => ms()},
    silent = #{} :: ended(),
    ended :: ended(),
    %% the runs whose last end was witnessed
    witnessed = [] :: [run()]
}).

-opaque state() :: #state{}.

%% Within this time membership gives up a member that has died with all its neighbours.
-define(DOUBT_MS, 30000).
%% Longer than the outage of a weekend.
-define(MAX_AGE_MS, (7 * 24 * 3600 * 1000)).
%% The limit of `doubted', `silent' and `ended'. Beyond it the older half is dropped.
-define(MAX_RUNS, 2048).

%% @doc Returns a state without members, in which these runs have ended.
-spec new(ended()) -> state().
new(Ended) ->
    #state{ended = Ended}.

-spec ended(state()) -> ended().
ended(#state{ended = Ended}) ->
    Ended.

%% @doc Returns those of the ended runs whose vacancy was seen before they were given up.
-spec witnessed(state()) -> ended().
witnessed(#state{ended = Ended, witnessed = Runs}) ->
    maps:with(Runs, Ended).

-spec handle_event(event(), Now :: ms(), state()) -> state().
handle_event({member, {Name, _} = Run, Incarnation, Status}, Now, #state{up = Up} = State) ->
    case Up of
        #{Name := {Run, Incarnation}} ->
            set_status(Status, Run, Incarnation, Now, State);
        #{Name := {Run, _BeforeItsRejoin}} ->
            set_status(Status, Run, Incarnation, Now, handle_event({life, Run}, Now, State));
        #{} ->
            set_status(Status, Run, Incarnation, Now, handle_event({gone, Name}, Now, State))
    end;
handle_event({gone, Name}, Now, #state{up = Up} = State) ->
    case Up of
        #{Name := {Run, Incarnation}} -> give_up(Run, Incarnation, Now, State);
        #{} -> State
    end;
handle_event(cleared, Now, #state{up = Up} = State) ->
    GiveUp = fun(_Name, {Run, Incarnation}, Acc) -> give_up(Run, Incarnation, Now, Acc) end,
    maps:fold(GiveUp, State#state{doubted = #{}}, Up);
handle_event({vacancy, Run}, _Now, #state{ended = Ended} = State) when is_map_key(Run, Ended) ->
    State;
handle_event({vacancy, Run}, Now, #state{doubted = Doubted, silent = Silent} = State) ->
    case Silent of
        #{Run := {Since, Incarnation}} ->
            Late = State#state{witnessed = lists:delete(Run, State#state.witnessed)},
            set_ended(Run, Incarnation, Since, Late);
        #{} ->
            State#state{doubted = put_bounded(Run, Now, Doubted)}
    end;
handle_event({life, Run}, Now, #state{doubted = Doubted, ended = Ended} = State) ->
    case Ended of
        #{Run := {_Since, Incarnation}} -> set_silent(Run, Incarnation, Now, State);
        #{} -> State#state{doubted = maps:remove(Run, Doubted)}
    end;
handle_event(expire, Now, #state{doubted = Doubted, silent = Silent, ended = Ended} = State) ->
    IsYoung = fun(_Run, {Since, _Incarnation}) -> Now - Since < ?MAX_AGE_MS end,
    State#state{
        doubted = maps:filter(fun(_Run, At) -> Now - At < ?DOUBT_MS end, Doubted),
        silent = maps:filter(IsYoung, Silent),
        ended = maps:filter(IsYoung, Ended)
    }.

%%%===================================================================
%%% Internal
%%%===================================================================

set_status(up, {Name, _} = Run, Incarnation, _Now, #state{up = Up} = State) ->
    State#state{
        up = Up#{Name => {Run, Incarnation}},
        silent = maps:remove(Run, State#state.silent),
        ended = maps:remove(Run, State#state.ended)
    };
set_status(unreachable, Run, Incarnation, Now, #state{ended = Ended} = State) ->
    case Ended of
        #{Run := {_Since, Incarnation}} -> State;
        #{Run := _BeforeItsRejoin} -> set_silent(Run, Incarnation, Now, State);
        #{} -> give_up(Run, Incarnation, Now, State)
    end.

give_up({Name, _} = Run, Incarnation, Now, #state{up = Up, doubted = Doubted} = State) ->
    Down = State#state{up = maps:remove(Name, Up), doubted = maps:remove(Run, Doubted)},
    case Doubted of
        #{Run := At} when Now - At < ?DOUBT_MS ->
            Witnessed = [Run | maps:keys(witnessed(State))],
            set_ended(Run, Incarnation, Now, Down#state{witnessed = Witnessed});
        #{} ->
            set_silent(Run, Incarnation, Now, Down)
    end.

set_silent(Run, Incarnation, Now, #state{silent = Silent, ended = Ended} = State) ->
    State#state{
        silent = put_bounded(Run, {Now, Incarnation}, Silent),
        ended = maps:remove(Run, Ended)
    }.

set_ended(Run, Incarnation, Since, #state{silent = Silent, ended = Ended} = State) ->
    State#state{
        silent = maps:remove(Run, Silent),
        ended = put_bounded(Run, {Since, Incarnation}, Ended)
    }.

%% The values sort by their time.
put_bounded(Run, Value, Runs) when map_size(Runs) < ?MAX_RUNS ->
    Runs#{Run => Value};
put_bounded(Run, Value, Runs) ->
    OldestFirst = lists:keysort(2, maps:to_list(Runs)),
    Newer = maps:from_list(lists:nthtail(?MAX_RUNS div 2, OldestFirst)),
    Newer#{Run => Value}.
