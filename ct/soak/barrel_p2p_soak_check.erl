%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The invariants that the soak checks at a checkpoint.
%%%
%%% Each invariant is polled until it holds or ?SETTLE_MS have passed; then the difference is reported.
%%% Violations that were found during the run go into the same table.
-module(barrel_p2p_soak_check).

%% API
-export([all/1, clear/3, memory/4, report/1, resident/1]).
%% For tests
-export([full_views/3, grown/3, crashes/1, table/1]).

-export_type([verdict/0, baseline/0]).

%% An invariant, a text that says how much was checked, and its violations.
-type verdict() :: {Invariant :: atom(), Checked :: iodata(), [Broken :: term()]}.
-type baseline() :: {Added :: non_neg_integer(), #{node() => growth:resources()}}.

%% The cluster settles within seconds. The rest is a margin for a loaded machine.
-define(SETTLE_MS, 120000).
-define(POLL_MS, 200).
-define(KIB, 1024).
-define(MIB, 1048576).
%% Violations that are printed for each invariant.
-define(SHOWN, 5).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Checks all invariants except memory.
-spec all(#{atom() => term()}) -> [verdict()].
all(#{soak := Soak, cluster := Cluster, model := Model, processes := Processes, counts := Counts, wrong := Wrong} = Of) ->
    Nodes = lists:sort(maps:keys(Processes)),
    Checked = [
        until(members, fun() -> members(Soak, Nodes) end, of_nodes(Nodes)),
        until(views, fun() -> views(Soak, Nodes, maps:get(active, Of)) end, of_nodes(Nodes)),
        until(
            services,
            fun() -> services(Soak, Nodes, Model) end,
            counted(length(barrel_p2p_soak_model:services(Model)), "services")
        ),
        [until(values, fun() -> values(Soak, Nodes, Map, Model) end, known(Map, Model)) || Map <- maps:get(maps, Of)],
        until(events, fun() -> event_differences(Soak, Nodes) end, of_nodes(Nodes)),
        events(maps:get(events, Of)),
        broadcasts(Of, Nodes),
        until(pending_work, fun() -> pending_work(Soak, Nodes) end, of_nodes(Nodes)),
        {processes, of_nodes(Nodes), started_again(Soak, Processes)},
        logs(barrel_p2p_test_cluster:dir(Cluster))
    ],
    lists:flatten(Checked) ++ in_the_run(Counts, Wrong).

%% @doc Unregisters all services and removes all keys, and waits until no node shows any.
-spec clear(barrel_p2p_soak:soak(), [node()], [barrel_p2p_map:name()]) -> verdict().
clear(Soak, Nodes, Maps) ->
    [
        {done, ok} = on(Soak, Node, {barrel_p2p_soak_node, unregister}, [Name])
     || Node <- Nodes, {Name, At, _} <- on(Soak, Node, {barrel_p2p_soak_node, services}, []), At =:= Node
    ],
    %% remove each key on every node that shows it
    Keys = fun(Node, Map) -> on(Soak, Node, {barrel_p2p, map_keys}, [Map]) end,
    [ok = on(Soak, Node, {barrel_p2p, map_remove}, [Map, Key]) || Node <- Nodes, Map <- Maps, Key <- Keys(Node, Map)],
    Shown = fun(Node) ->
        [{services, on(Soak, Node, {barrel_p2p, list_services}, [])} | [{Map, Keys(Node, Map)} || Map <- Maps]]
    end,
    Left = fun() -> [{Node, What, Some} || Node <- Nodes, {What, [_ | _] = Some} <- Shown(Node)] end,
    until(cleared, fun() -> Left() ++ members(Soak, Nodes) ++ pending_work(Soak, Nodes) end, of_nodes(Nodes)).

%% @doc Records the baseline at the first call, and compares with it at later calls.
-spec memory(barrel_p2p_soak:soak(), [node()], Added :: non_neg_integer(), none | baseline()) -> {[verdict()], baseline()}.
memory(Soak, Nodes, Added, none) ->
    Look = fun(Node) -> on(Soak, Node, {barrel_p2p_soak_node, resources}, []) end,
    %% the first call loads code
    _ = [Look(Node) || Node <- Nodes],
    Baseline = {Added, maps:from_list([{Node, Look(Node)} || Node <- Nodes])},
    ok = print_memory(Baseline),
    {[], Baseline};
memory(Soak, Nodes, Added, {AddedThen, Then} = Baseline) ->
    Look = fun() -> maps:from_list([{Node, on(Soak, Node, {barrel_p2p_soak_node, resources}, [])} || Node <- Nodes]) end,
    Compare = fun() ->
        Now = Look(),
        [{Node, Grown} || Node <- Nodes, Grown <- grown(maps:get(Node, Then), maps:get(Node, Now), Added - AddedThen)]
    end,
    Verdict = until(memory, Compare, of_nodes(Nodes)),
    ok = print_memory({Added, Look()}),
    {[Verdict], Baseline}.

%% @doc Prints the table and the violations. Returns the number of broken invariants.
-spec report([verdict()]) -> non_neg_integer().
report(Verdicts) ->
    Table = table(Verdicts),
    io:format("~n~-92s ~-28s~n", ["invariant", "checked"]),
    _ = [
        io:format("~-92s ~-28ts ~s~n", [
            name(Invariant),
            Checked,
            case Broken of
                [] -> "holds";
                _ -> "BROKEN"
            end
        ])
     || {Invariant, Checked, Broken} <- Table
    ],
    Bad = [Row || {_, _, [_ | _]} = Row <- Table],
    _ = [
        begin
            io:format("~nBROKEN: ~s~n", [name(Invariant)]),
            [io:format("    ~0tP~n", [What, 200]) || What <- lists:sublist(Broken, ?SHOWN)],
            io:format("~s", [[io_lib:format("    and ~b more~n", [length(Broken) - ?SHOWN]) || length(Broken) > ?SHOWN]])
        end
     || {Invariant, _, Broken} <- Bad
    ],
    io:format("~n"),
    length(Bad).

%% @private One row for each invariant, in the order of {@link names/0}.
-spec table([verdict()]) -> [verdict()].
table(Verdicts) ->
    [
        {Invariant, lists:last([Checked || {I, Checked, _} <- Verdicts, I =:= Invariant]),
            lists:append([Broken || {I, _, Broken} <- Verdicts, I =:= Invariant])}
     || {Invariant, _} <- names(), lists:keymember(Invariant, 1, Verdicts)
    ].

%% @doc Resident memory of a process, MiB.
-spec resident(OsPid :: string()) -> non_neg_integer().
resident(OsPid) ->
    case file:read_file(filename:join(["/proc", OsPid, "status"])) of
        {ok, Status} ->
            {match, [Kib]} = re:run(Status, "VmRSS:\\s+([0-9]+) kB", [{capture, all_but_first, list}]),
            list_to_integer(Kib) div ?KIB;
        {error, _} ->
            0
    end.

%%%===================================================================
%%% The names of the table
%%%===================================================================

names() ->
    [
        {members, "each living node sees exactly the living members"},
        {views, "active views are full, none is too large, and they connect all nodes"},
        {services, "each node finds the services of the living, with their metas, and no others"},
        {values, "each acknowledged value of both maps is on every node, and nothing else"},
        {events, "subscribers get each change once, and their events add up to the tables"},
        {broadcasts, "a broadcast arrives at most once; in a quiet cluster it reaches every node"},
        {bulk, "a bulk transfer arrives whole and in order, or its sender gets an error"},
        {calls, "a call is answered by the right process, or the caller gets an error"},
        {watches, "the exit of a linked or monitored process is signalled"},
        {answers, "every call returns, with a documented result"},
        {lives, "nodes start, stop, leave, join, and are added"},
        {processes, "no process of the library was started again"},
        {logs, "no crash, error or supervisor report in a log"},
        {cleared, "unregistered services and removed keys are gone on every node"},
        {pending_work, "nothing waits: no mailbox, announcement, hidden service, unused channel"},
        {memory, "memory, processes, atoms, tables, ports, files have not grown"}
    ].

name(Invariant) ->
    {_, Name} = lists:keyfind(Invariant, 1, names()),
    Name.

%%%===================================================================
%%% Invariants
%%%===================================================================

members(Soak, Nodes) ->
    [
        {Node, {not_seen, Nodes -- Seen}, {not_living, Seen -- Nodes}}
     || {Node, Seen} <- of_each(Soak, Nodes, {barrel_p2p, members}, []), Seen =/= Nodes
    ].

views(Soak, Nodes, Active) ->
    full_views(Nodes, maps:from_list(of_each(Soak, Nodes, {barrel_p2p, active_view}, [])), Active).

%% @private Checks the active views. A view may lack a neighbour if all other nodes that lack one are in it
%% already: with an odd number of slots in the cluster, one slot stays empty.
-spec full_views([node()], #{node() => [node()]}, pos_integer()) -> [term()].
full_views([First | _] = Nodes, Views, Active) ->
    Room = min(Active, length(Nodes) - 1),
    Lacking = [Node || Node <- Nodes, length(maps:get(Node, Views)) < Room],
    TooLarge = [{too_large, Node, View} || {Node, View} <- maps:to_list(Views), length(View) > Active],
    Strange = [{not_living, Node, View -- Nodes} || {Node, View} <- maps:to_list(Views), View -- Nodes =/= []],
    Pairs = [{Node, Peer} || {Node, View} <- maps:to_list(Views), Peer <- View],
    OneSided = [{one_sided, Node, Peer} || {Node, Peer} <- Pairs, not lists:member({Peer, Node}, Pairs)],
    NotFull = [{not_full, Node, maps:get(Node, Views)} || Node <- Lacking, Lacking -- [Node | maps:get(Node, Views)] =/= []],
    Apart = [{cannot_be_reached, Far} || Far <- [Nodes -- reached([First], Views, [])], Far =/= []],
    TooLarge ++ Strange ++ OneSided ++ NotFull ++ Apart.

reached([], _Views, Seen) ->
    Seen;
reached([Node | Rest], Views, Seen) ->
    case lists:member(Node, Seen) of
        true -> reached(Rest, Views, Seen);
        false -> reached(maps:get(Node, Views, []) ++ Rest, Views, [Node | Seen])
    end.

services(Soak, Nodes, Model) ->
    Expected = barrel_p2p_soak_model:services(Model),
    [
        {Node, {not_found, Expected -- Found}, {should_not_be, Found -- Expected}}
     || {Node, Found} <- of_each(Soak, Nodes, {barrel_p2p_soak_node, services}, []), Found =/= Expected
    ].

%% All nodes show the same entries, and the model allows them.
values(Soak, Nodes, Map, Model) ->
    Shown = of_each(Soak, Nodes, {barrel_p2p_soak_node, values}, [Map]),
    Wrong = [
        {Map, Node, without_padding(Judged)}
     || {Node, View} <- Shown, Judged <- barrel_p2p_soak_model:judge(Map, View, Model)
    ],
    [{_, First} | _] = Shown,
    Differ = [{Map, Node, differs_from, hd(Nodes)} || {Node, View} <- Shown, View =/= First],
    Wrong ++ Differ.

without_padding({Key, Possible, Seen}) ->
    Short = fun
        ({value, {Sequence, _}}) -> Sequence;
        (Other) -> Other
    end,
    {Key, {may_be, lists:map(Short, Possible)}, {is, Short(Seen)}}.

known(Map, Model) ->
    {Certain, All} = barrel_p2p_soak_model:certain(Map, Model),
    io_lib:format("~b of ~b keys exact", [Certain, All]).

event_differences(Soak, Nodes) ->
    [
        {Node, {only_in_events, OnlyInEvents}, {only_in_tables, OnlyInTables}}
     || {Node, {OnlyInEvents, OnlyInTables}} <- of_each(Soak, Nodes, {barrel_p2p_soak_subscriber, compare}, []), OnlyInEvents ++ OnlyInTables =/= []
    ].

events(Events) ->
    Wrong = [{NodeEpoch, What} || {NodeEpoch, Some} <- lists:sort(maps:to_list(Events)), What <- Some],
    {events, counted(map_size(Events), "node starts"), Wrong}.

%% No subscriber got a broadcast twice. Then each node sends one more, which all nodes must get.
broadcasts(#{soak := Soak, deliveries := Deliveries, tag := Tag}, Nodes) ->
    Twice = [{NodeEpoch, Id, N} || {NodeEpoch, Counts} <- lists:sort(maps:to_list(Deliveries)), {Id, N} <- maps:to_list(Counts), N > 1],
    Total = lists:sum([map_size(Counts) || Counts <- maps:values(Deliveries)]),
    Ids = [{quiet, Node, erlang:unique_integer()} || Node <- Nodes],
    Send = fun({quiet, Node, _} = Id) -> on(Soak, Node, {barrel_p2p_plumtree, broadcast}, [Tag, {Id, <<>>}]) end,
    Refused = [{Id, Answer} || Id <- Ids, Answer <- [Send(Id)], Answer =/= ok],
    Missing = await_broadcasts(Soak, Nodes, Ids, #{}, erlang:monotonic_time(millisecond) + ?SETTLE_MS),
    {broadcasts, counted(Total, "deliveries"), Twice ++ Refused ++ Missing}.

%% A subscriber resets its counts when they are read, so they are added up here.
await_broadcasts(Soak, Nodes, Ids, Sofar, Deadline) ->
    Add = fun({Node, {Counts, _}}, All) ->
        maps:fold(fun(Id, N, Acc) -> maps:update_with({Node, Id}, fun(M) -> M + N end, N, Acc) end, All, Counts)
    end,
    Now = lists:foldl(Add, Sofar, of_each(Soak, Nodes, {barrel_p2p_soak_subscriber, deliveries}, [])),
    Missing = [{Id, at, Node, came, N} || Node <- Nodes, Id <- Ids, N <- [maps:get({Node, Id}, Now, 0)], N =/= 1],
    case Missing =:= [] orelse erlang:monotonic_time(millisecond) >= Deadline of
        true ->
            Missing;
        false ->
            receive
            after ?POLL_MS -> await_broadcasts(Soak, Nodes, Ids, Now, Deadline)
            end
    end.

pending_work(Soak, Nodes) ->
    [{Node, Left} || {Node, [_ | _] = Left} <- of_each(Soak, Nodes, {barrel_p2p_soak_node, pending_work}, [])].

started_again(Soak, Processes) ->
    Lost = fun(Node, Was) -> Was -- on(Soak, Node, {barrel_p2p_soak_node, library_processes}, []) end,
    [{Node, Gone} || {Node, [_ | _] = Gone} <- maps:to_list(maps:map(Lost, Processes))].

%% The violations that were found between checkpoints.
in_the_run(Counts, Wrong) ->
    Done = fun(Kinds) ->
        {Answered, Reported} = {sum(Kinds, [done], Counts), sum(Kinds, [reported], Counts)},
        [integer_to_list(Answered), [io_lib:format(", ~b errors", [Reported]) || Reported > 0]]
    end,
    Writes = [register, update, unregister, die, put_memory, put_disk, remove_memory, remove_disk, broadcast],
    Lives = [kill, stop, restart, leave, rejoin, add, retire, cut, heal, freeze, resume],
    [
        {Invariant, Done(Kinds), [What || {Of, What} <- Wrong, Of =:= Invariant]}
     || {Invariant, Kinds} <- [{bulk, [bulk]}, {calls, [call, ask]}, {watches, [watch]}, {answers, Writes}, {lives, Lives}]
    ].

sum(Kinds, Outcomes, Counts) ->
    lists:sum([maps:get({Kind, Outcome}, Counts, 0) || Kind <- Kinds, Outcome <- Outcomes]).

%%%===================================================================
%%% Logs
%%%===================================================================

%% @doc Looks for error reports in the logs of a directory, and for a crash dump.
-spec logs(file:filename()) -> verdict().
logs(Dir) ->
    Files = filelib:wildcard(filename:join(Dir, "*.log")),
    Dumps = filelib:wildcard(filename:join(Dir, "erl_crash.dump")),
    Found = [{filename:basename(File), Crash} || File <- Files, {ok, Text} <- [file:read_file(File)], Crash <- crashes(Text)],
    {logs, counted(length(Files), "logs"), Found ++ [{crash_dump, Dump} || Dump <- Dumps]}.

%% @private The error reports in a log, each with its first lines.
-spec crashes(binary()) -> [binary()].
crashes(Text) ->
    Reports = re:split(Text, "^(?==[A-Z]+ REPORT====)", [multiline]),
    Bad = "^=(ERROR|CRASH|SUPERVISOR|CRITICAL|ALERT|EMERGENCY) REPORT",
    [brief(Report) || Report <- Reports, match =:= re:run(Report, Bad, [{capture, none}])].

brief(Report) ->
    iolist_to_binary(lists:join(<<" / ">>, lists:sublist(binary:split(string:trim(Report), <<"\n">>, [global]), 8))).

%%%===================================================================
%%% Memory
%%%===================================================================

%% @private The resources that have grown by more than their allowance.
-spec grown(growth:resources(), growth:resources(), Added :: non_neg_integer()) -> [{atom(), Was :: integer(), Is :: integer()}].
grown(Then, Now, Added) ->
    [
        {Key, Was, Is}
     || {Key, Is} <- lists:sort(maps:to_list(Now)), Was <- [maps:get(Key, Then)], Is > Was + maps:get(Key, allowed(Added), 0)
    ].

allowed(Added) ->
    #{
        %% the I/O runtime keeps up to four threads for files, for some seconds
        threads => 4,
        %% each added node leaves the atom of its name
        atoms => 10 + Added,
        %% heaps of a few busy processes move by some hundreds of kilobytes
        memory => ?MIB,
        %% allocators of Erlang and of C keep blocks of megabytes
        resident => 16 * ?MIB
    }.

print_memory({_, Of}) ->
    Show = fun(Node, #{resident := Resident, memory := Memory} = Resources) ->
        Counted = [maps:get(Key, Resources) || Key <- [processes, atoms, ets, ets_rows, ports, fds]],
        io:format(
            "         ~s: resident ~.1f MiB, Erlang ~.2f MiB, ~b processes, ~b atoms, ~b tables with ~b rows, ~b ports, ~b files~n",
            [Node, Resident / ?MIB, Memory / ?MIB | Counted]
        )
    end,
    maps:foreach(Show, Of).

%%%===================================================================
%%% Internal
%%%===================================================================

%% Polls `Difference' until it returns [] or the deadline passes.
until(Invariant, Difference, Checked) ->
    until(Invariant, Difference, Checked, erlang:monotonic_time(millisecond) + ?SETTLE_MS).

until(Invariant, Difference, Checked, Deadline) ->
    case Difference() of
        [] ->
            {Invariant, Checked, []};
        Left ->
            case erlang:monotonic_time(millisecond) >= Deadline of
                true ->
                    io:format("         BROKEN after ~b s: ~s: ~0tP~n", [?SETTLE_MS div 1000, Invariant, Left, 60]),
                    {Invariant, Checked, Left};
                false ->
                    receive
                    after ?POLL_MS -> until(Invariant, Difference, Checked, Deadline)
                    end
            end
    end.

on(Soak, Node, Function, Arguments) ->
    barrel_p2p_soak:on(Soak, Node, Function, Arguments).

of_each(Soak, Nodes, Function, Arguments) ->
    [{Node, on(Soak, Node, Function, Arguments)} || Node <- Nodes].

of_nodes(Nodes) ->
    counted(length(Nodes), "nodes").

counted(N, What) ->
    io_lib:format("~b ~s", [N, What]).
