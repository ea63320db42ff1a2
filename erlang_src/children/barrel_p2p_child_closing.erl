%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Finds a moment at which a child can stop without failing a call. Pure; times are monotonic
%%% milliseconds.
%%%
%%% <pre>
%%%             all calls are read, and answered or overdue
%%%   closed ------------------------------------------------> quiet
%%%    |  ^                                                      | the child may not stop yet
%%%    |  | the earlier calls are answered or overdue            v
%%%    v  |                                                    queued ---> closed
%%%   reopened
%%% </pre>
%%%
%%% While the child has unread requests, further callers would wait behind those anyway. So the period
%%% of a closed gate counts from when the child has read them. The period doubles with each try.
%%% A call is <em>overdue</em> if it is unanswered `shutdown' after the child has read it.
-module(barrel_p2p_child_closing).

%% API
-export([new/3, poll/3, was_quiet/1]).

-export_type([closing/0, facts/0, action/0]).

%% The first two concern the calls that the gate had admitted when it last closed.
-type facts() :: #{is_read := boolean(), unanswered := integer(), may_stop := boolean()}.
%% The runner polls again at once after `open' and `close', and after any event.
-type action() :: {wait, timeout()} | open | close | stop.

-record(closing, {
    step = closed :: closed | reopened | quiet | queued,
    since :: integer(),
    read_at :: integer() | undefined,
    period :: non_neg_integer(),
    shutdown :: timeout(),
    has_overdue = false :: boolean()
}).

-opaque closing() :: #closing{}.

-define(FIRST_PERIOD_MS, 100).
-define(MAX_PERIOD_MS, 30000).
%% A child may be in a `receive' for a further call, so its gate opens after this many periods.
-define(UNREAD_PERIODS, 300).
%% The waiting callers pass an open gate, and the permission to stop arrives, within this time.
-define(PAUSE_MS, 20).

%% @doc Returns the state of a gate that has just closed. `Jitter', from 0 to 1, keeps gates that wait
%% for each other from opening and closing together.
-spec new(Now :: integer(), Shutdown :: timeout(), Jitter :: float()) -> closing().
new(Now, Shutdown, Jitter) ->
    #closing{since = Now, shutdown = Shutdown, period = round(?FIRST_PERIOD_MS * (0.75 + Jitter / 2))}.

%% @doc Whether only the permission to stop is missing.
-spec was_quiet(closing()) -> boolean().
was_quiet(#closing{step = Step}) ->
    Step =:= quiet orelse Step =:= queued.

%% @doc Returns what the runner must do.
-spec poll(Now :: integer(), facts(), closing()) -> {action(), closing()}.
poll(Now, #{is_read := true} = Facts, #closing{read_at = undefined} = Closing) ->
    poll(Now, Facts, Closing#closing{read_at = Now});
poll(Now, Facts, #closing{step = Step} = Closing) ->
    step(Step, Now, Facts, Closing).

step(closed, Now, _Facts, #closing{read_at = undefined, since = Since, period = Period} = Closing) ->
    case Now - Since > ?UNREAD_PERIODS * max(Period, ?FIRST_PERIOD_MS) of
        true -> {open, Closing#closing{step = reopened, since = Now}};
        false -> wait(Now, Closing)
    end;
step(closed, Now, #{unanswered := Unanswered, may_stop := MayStop}, Closing) ->
    HasEnded = Now - Closing#closing.read_at >= Closing#closing.period,
    IsQuiet = Unanswered =:= 0 orelse HasEnded andalso Closing#closing.has_overdue,
    if
        IsQuiet, MayStop -> {stop, Closing};
        IsQuiet -> {{wait, ?PAUSE_MS}, Closing#closing{step = quiet, since = Now}};
        HasEnded -> {open, Closing#closing{step = reopened, since = Now}};
        true -> wait(Now, Closing)
    end;
step(reopened, Now, _Facts, #closing{read_at = ReadAt, since = Since} = Closing) when
    ReadAt =:= undefined; Now - Since < ?PAUSE_MS
->
    wait(Now, Closing);
step(reopened, Now, #{unanswered := 0}, #closing{read_at = ReadAt, period = Period} = Closing) ->
    %% the next calls will probably take as long as these
    Expected = min(2 * (Now - ReadAt), last_period(Closing)),
    Doubled = barrel_p2p_backoff:double(Period, ?MAX_PERIOD_MS),
    close(Now, Closing#closing{period = max(Doubled, min(Expected, ?MAX_PERIOD_MS))});
step(reopened, Now, _Facts, #closing{read_at = ReadAt, shutdown = Shutdown} = Closing) ->
    case Now - ReadAt >= Shutdown of
        true -> close(Now, Closing#closing{has_overdue = true, period = last_period(Closing)});
        false -> wait(Now, Closing)
    end;
step(quiet, Now, #{may_stop := true} = Facts, Closing) ->
    step(closed, Now, Facts, Closing#closing{step = closed});
step(quiet, Now, _Facts, #closing{since = Since} = Closing) when Now - Since < ?PAUSE_MS ->
    {{wait, Since + ?PAUSE_MS - Now}, Closing};
step(quiet, _Now, _Facts, Closing) ->
    {open, Closing#closing{step = queued}};
step(queued, Now, #{may_stop := true}, Closing) ->
    close(Now, Closing);
step(queued, _Now, _Facts, Closing) ->
    {{wait, infinity}, Closing}.

%% A child with overdue calls may get new ones of that kind all the time. Waiting `shutdown' for those
%% too would block the other callers for as long.
last_period(#closing{shutdown = infinity}) -> ?MAX_PERIOD_MS;
last_period(#closing{shutdown = Ms}) -> Ms div 3.

close(Now, Closing) ->
    {close, Closing#closing{step = closed, since = Now, read_at = undefined}}.

wait(Now, #closing{since = Since} = Closing) ->
    {{wait, min(1 + (Now - Since) div 4, ?PAUSE_MS)}, Closing}.
