%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% What the rules of the checker know of a history. All times are virtual milliseconds.

%% The end of what has not ended.
-define(FOR_EVER, (1 bsl 58)).
%% A write, the end of a run or a cancellation has reached all nodes after this time.
-define(SPREAD_MS, 2000).

-record(request, {
    id :: shop:id(),
    host :: history_world:host(),
    action :: atom(),
    subject :: term(),
    began :: integer(),
    ended :: integer(),
    %% `unanswered' if the VM has ended first
    result :: term()
}).

-record(life, {
    host :: history_world:host(),
    name :: node(),
    from :: integer(),
    to :: integer()
}).

-record(fault, {
    kind :: check_timeline:kind(),
    hosts = [] :: [history_world:host()],
    from :: integer(),
    to :: integer()
}).

%% From the end of one check, or the start, to the end of the next.
-record(episode, {
    from :: integer(),
    %% when the views and lists were read
    read :: integer(),
    to :: integer(),
    names :: [node()],
    views :: [{history_world:host(), history_world:result()}],
    lists :: [{history_world:host(), history_world:result()}]
}).

-record(history, {
    plan :: history_plan:plan(),
    entries :: [history_world:entry()],
    requests :: [#request{}],
    lives :: [#life{}],
    faults :: [#fault{}],
    episodes :: [#episode{}],
    logs :: [{integer(), history_world:host(), logger:level(), binary()}]
}).
