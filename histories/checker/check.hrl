%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% What the rules of the checker know of a history. All times are virtual milliseconds.

%% The end of what has not ended.
-define(FOR_EVER, (1 bsl 58)).
%% A write, the end of a run or a cancellation has reached all nodes of its side after this time.
-define(SPREAD_MS, 2000).
%% The other nodes have taken over from one that they have lost.
-define(FAILOVER_MS, 15000).
%% The sides of a netsplit have found each other this long after its repair.
-define(MERGE_MS, 20000).
%% A silence of this length moves no work, and drops no voter.
-define(BLIP_MS, 2500).
%% A removal is kept for a node that is away, and `losses' lists a state, for this time.
-define(WEEK_MS, (7 * 24 * 3600000)).
%% Each limit is this many times as long on disks that need 400 ms for a sync.
-define(SLOW_DISK_FACTOR, 2).

%% The callback of a list or a counter has begun a request.
-record(serving, {
    %% its place among all entries of the history
    position :: pos_integer(),
    ms :: integer(),
    %% the end of its callback
    returned :: integer(),
    host :: history_world:host(),
    %% the state that it has found, in a list or in a counter
    ids = [] :: [shop:id()],
    count = none :: non_neg_integer() | none,
    %% what it does to that state; an increment counts as `append'
    effect = none :: append | delete | none
}).

-record(request, {
    id :: shop:id(),
    host :: history_world:host(),
    action :: atom(),
    subject :: term(),
    began :: integer(),
    ended :: integer(),
    %% `unanswered' if the VM has ended first
    result :: term(),
    servings = [] :: [#serving{}]
}).

%% One VM. It is first ready, begins to drain or stop for good, begins to stop, and exits.
-record(life, {
    host :: history_world:host(),
    name :: node(),
    version :: shop:version(),
    %% the number of times that the disk of its host was replaced before
    disk :: non_neg_integer(),
    %% if that disk is a restored one: the number of its original, and the time of the backup
    backup :: {non_neg_integer(), integer()} | none,
    %% whether that disk is empty at its start
    has_new_disk :: boolean(),
    from :: integer(),
    %% from then on, a running node surely has it as a member
    met :: integer(),
    ready :: integer(),
    %% the drains that an `undrain' has ended, and the times at which any drain has reported success
    undone :: [check_phases:period()],
    drained :: [integer()],
    leaves :: integer(),
    stops :: integer(),
    to :: integer()
}).

-record(fault, {
    kind :: check_timeline:kind(),
    hosts = [] :: [history_world:host()],
    from :: integer(),
    to :: integer(),
    direction = both :: both | one_way
}).

%% The VMs that reach each other. A paused one is a side of its own.
-record(side, {
    hosts :: [history_world:host()],
    %% those that have been ready, and whose disks work
    fit :: [history_world:host()],
    %% those of them that take children and jobs
    workers :: [history_world:host()],
    %% the hosts that were shut out, and may have to wait for missing nodes as in a cold start
    waiting :: [history_world:host()],
    %% whether the side has most voters, most Raft servers, and what a node needs to begin its work
    voters :: check_bounds:certainty(),
    servers :: check_bounds:certainty(),
    start :: check_bounds:certainty(),
    %% whether each of its hosts has the replies of the database
    has_database :: boolean(),
    %% whether it surely has most voters without a change of their set
    has_majority :: boolean(),
    %% whether the set may have only one voter
    may_have_one_voter :: boolean(),
    %% whether its voters may go on without the consent of a majority, and without an operator
    may_force :: boolean()
}).

%% A period in which no side changes.
-record(phase, {
    from :: integer(),
    to :: integer(),
    sides :: [#side{}]
}).

%% The time that the sides of some hosts get to recover from a change.
-record(shock, {
    kind :: check_duty:shock(),
    hosts :: [history_world:host()],
    victims = [] :: [history_world:host()],
    from :: integer(),
    to :: integer()
}).

%% A change of replicated data.
-record(write, {
    host :: history_world:host(),
    began :: integer(),
    ended :: integer(),
    %% the disks that have it at its end; `never' in a map without `persist'
    copies :: 0..2 | never
}).

%% One attempt of a job or a reminder.
-record(run, {
    key :: shop:id() | replaced | {cron, pos_integer()},
    host :: history_world:host(),
    fence :: barrel_p2p:fence(),
    attempt :: pos_integer(),
    scheduled :: integer() | undefined,
    began :: integer(),
    ended :: integer(),
    %% `killed' is the end of its process, and `died' that of its VM
    result :: ok | {error, planned} | killed | died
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
    %% the time of the last entry, and each host that has had a VM
    ended :: integer(),
    hosts :: [history_world:host()],
    requests :: [#request{}],
    lives :: [#life{}],
    faults :: [#fault{}],
    episodes :: [#episode{}],
    logs :: [{integer(), history_world:host(), logger:level(), binary()}],
    phases = [] :: [#phase{}],
    shocks = [] :: [#shock{}],
    duties = #{} :: check_duty:duties(),
    links = #{} :: check_spread:links()
}).
