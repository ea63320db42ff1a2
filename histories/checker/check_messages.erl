%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Messages arrive once and in order until the sender's monitor fires, and in time while the two nodes
%%% reach each other. That monitor fires soon after the end of the peer, and after a long silence between
%%% these two nodes. It fires for nothing else.
-module(check_messages).

%% API
-export([delivery_ms/4]).
%% Rule
-export([verdicts/1, probes/0]).

-include("check.hrl").

-import(check_history, [verdict/4]).
-import(check_timeline, [had/5]).

%% For a peer that ends on a sound network.
-define(DOWN_MS, 15000).
%% A channel has ended after a silence of this length.
-define(SILENCE_MS, 90000).
%% In the installer's set-up, an open channel survives a silence of 45 s. This leaves time to resume.
-define(SURVIVED_MS, 30000).
-define(SLOW_DELIVERY_MS, 10000).

%% The life of one monitor.
-record(session, {
    id :: shop:id(),
    host :: history_world:host(),
    peer :: node(),
    began :: integer(),
    %% when the monitor has fired, or its VM has ended
    ended :: integer(),
    %% the same, or when its process has stopped
    watched :: integer(),
    downs :: [{integer(), Reason :: term()}],
    sent :: [{integer(), Last :: pos_integer()}],
    arrivals :: [{integer(), history_world:host(), pos_integer()}]
}).

-spec probes() -> [check_history:kind()].
probes() ->
    [{messages, Problem} || Problem <- [out_of_order, lost, late, late_down, outlasts_silence, false_down]].

-spec verdicts(check_history:history()) -> check_history:verdicts().
verdicts(#history{entries = Entries} = History) ->
    Facts = [
        {element(2, Fact), Ms, Host, Fact}
     || {Ms, Host, Fact} <- Entries,
        is_tuple(Fact),
        lists:member(element(1, Fact), [session_began, sent, received, session_ended, session_closed])
    ],
    Sessions = [to_session(OfSession, History) || {_Id, OfSession} <- check_history:group(1, Facts)],
    [[judge_numbers(Session, History), judge_peer(Session, History)] || Session <- Sessions].

%% @doc Returns the time that a message between two hosts may take.
-spec delivery_ms(history_world:host(), history_world:host(), Ms :: integer(), check_history:history()) ->
    pos_integer().
delivery_ms(Host, Peer, Ms, History) ->
    case had([blip, bridged_cut, bad_line], [Host, Peer], Ms - ?SLOW_DELIVERY_MS, Ms + ?SPREAD_MS, History) of
        true -> ?SLOW_DELIVERY_MS;
        false -> ?SPREAD_MS
    end.

to_session([{Id, Began, Host, {session_began, _, Peer}} | Facts], #history{lives = Lives}) ->
    #life{to = Exit} = check_timeline:life_at(Host, Began, Lives),
    Downs = [{Ms, Reason} || {_, Ms, _, {session_ended, _, Reason}} <- Facts],
    Ended = lists:min([Exit | [Ms || {Ms, _} <- Downs]]),
    #session{
        id = Id,
        host = Host,
        peer = Peer,
        began = Began,
        ended = Ended,
        downs = Downs,
        watched = lists:min([Ended | [Ms || {_, Ms, _, {session_closed, _}} <- Facts]]),
        sent = [{Ms, N} || {_, Ms, _, {sent, _, N, _}} <- Facts],
        arrivals = [{Ms, On, N} || {_, Ms, On, {received, _, N}} <- Facts]
    }.

judge(Problem, Holds, Ms, #session{id = Id, host = Host, peer = Peer, downs = Downs}) ->
    verdict({messages, Problem}, Holds, Ms, #{session => Id, host => Host, peer => Peer, down => Downs}).

judge_numbers(#session{began = Began, ended = Ended, sent = Sent, arrivals = Arrivals} = Session, History) ->
    Numbers = [N || {_, _, N} <- Arrivals],
    Covered = [N || {Ms, _, N} <- Arrivals, Ms < Ended],
    Checked = lists:max([0 | [To || #episode{to = To} <- History#history.episodes, To < Ended]]),
    Owed = [N || {Ms, N} <- Sent, Ms < Checked],
    [
        judge(out_of_order, Numbers =:= lists:usort(Numbers), Began, Session),
        judge(lost, Covered =:= lists:seq(1, length(Covered)) andalso Owed -- Numbers =:= [], Began, Session)
    ].

%% The first arrival shows which VM the monitor watches.
judge_peer(#session{arrivals = [{First, On, _} | _], watched = Watched} = Session, History) when
    First < Watched
->
    Peer = check_timeline:life_at(On, First, History#history.lives),
    [
        [judge_delay(Message, Peer, Session, History) || Message <- Session#session.sent],
        judge_exit(Peer, Session, History),
        judge_silences(First, Peer, Session, History),
        judge_downs(Peer, Session, History)
    ];
judge_peer(_Session, _History) ->
    [].

judge_delay(
    {Ms, N},
    #life{host = On, stops = Stops, to = Exit},
    #session{host = Host, arrivals = Arrivals} = Session,
    History
) ->
    Deadline = Ms + delivery_ms(Host, On, Ms, History),
    case Deadline < min(Stops, Exit) andalso check_spread:is_linked(Host, On, Ms, Deadline, History) of
        true ->
            judge(
                late,
                lists:any(fun({At, _, Of}) -> Of =:= N andalso At =< Deadline end, Arrivals),
                Ms,
                Session
            );
        false ->
            []
    end.

judge_exit(#life{host = On, to = Exit}, #session{host = Host, watched = Watched} = Session, History) when
    Watched > Exit
->
    Deadline = Exit + ?DOWN_MS,
    Cuts = check_timeline:find([cut], Exit - ?DOWN_MS, Deadline, History),
    IsSound =
        not lists:any(
            fun(#fault{hosts = Hosts}) -> lists:member(Host, Hosts) =/= lists:member(On, Hosts) end, Cuts
        ) andalso
            not had(
                [blip, bridged_cut, pair_cut, pause, skip], [Host, On], Exit - ?DOWN_MS, Deadline, History
            ),
    IsChecked = lists:any(
        fun(#episode{to = To}) -> To > Deadline andalso To < Watched end, History#history.episodes
    ),
    case IsSound orelse IsChecked of
        true -> judge(late_down, Watched =< Deadline, Exit, Session);
        false -> []
    end;
judge_exit(_Peer, _Session, _History) ->
    [].

%% A channel that sleeps may learn of a netsplit only at its next message.
judge_silences(First, #life{host = On}, #session{host = Host, watched = Watched} = Session, History) ->
    Running = check_periods:subtract(
        check_phases:separations(Host, On, First, ?FOR_EVER, History),
        [
            {From, To}
         || #fault{from = From, to = To} <- check_timeline:find(
                [pause, skip], [Host], First, ?FOR_EVER, History
            )
        ]
    ),
    [
        judge(outlasts_silence, Watched =< From + ?SILENCE_MS, From, Session)
     || {From, To} <- Running, From < Watched, To - From > ?SILENCE_MS, not may_sleep(Host, From, History)
    ].

may_sleep(Host, Ms, History) ->
    check_duty:is_large(length(check_phases:peers(Host, 0, Ms, History)), History).

judge_downs(#life{to = Exit} = Peer, #session{downs = Downs} = Session, History) ->
    Early = [Ms || {Ms, Reason} <- Downs, Reason =/= noproc, Ms < Exit],
    Unexcused = [Ms || Ms <- Early, not may_disconnect(Session#session.host, Peer#life.host, Ms, History)],
    judge(false_down, Unexcused =:= [], lists:min([Session#session.began | Unexcused]), Session).

may_disconnect(Host, Peer, Ms, History) ->
    From = Ms - ?SILENCE_MS,
    Pairs = check_timeline:find([pair_cut], [Host], From, Ms, History),
    Silences = check_periods:join(
        check_phases:separations(Host, Peer, 0, Ms, History) ++
            [
                {Start, min(Ms, End)}
             || #fault{hosts = Hosts, from = Start, to = End} <- Pairs, lists:member(Peer, Hosts)
            ]
    ),
    Recent = [Period || {_Start, End} = Period <- Silences, End >= From],
    Survived =
        case check_history:has(partial_mesh, History) of
            true -> 0;
            false -> ?SURVIVED_MS
        end,
    (Recent =/= [] andalso element(2, lists:last(Recent)) - element(1, hd(Recent)) > Survived) orelse
        had([stop, forced_stop], [Host, Peer], Ms, Ms, History) orelse
        had([token], [Host, Peer], From, Ms, History).
