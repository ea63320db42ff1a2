%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about Raft groups: their servers, their settings, and the entities that use them.
-module(barrel_p2p_doctor_raft).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, local_facts/0, findings/1]).

-export_type([facts/0]).

-type facts() :: #{
    node := node(),
    groups := [barrel_p2p_raft:info() | barrel_p2p_raft_health:last_survey()],
    %% the entities of this node that have a Raft store
    users := [{barrel_p2p_entity:name(), barrel_p2p_raft:name()}],
    %% the entities with stored states that no member runs
    unused := [barrel_p2p_entity:name()],
    refusals => [barrel_p2p_raft:reason()],
    %% the backups that servers of replaced groups have written
    kept => [binary()],
    outdated => {ok, {What :: string(), Remedy :: string()}} | none,
    running := [ra | aten]
}.

%% A save waits for a sync, so a key then takes at most five updates a second.
-define(SLOW_SYNC_MS, 200).

%% @doc Collects the data. Takes seconds if a server is silent.
-spec facts() -> facts().
facts() ->
    add_node_facts(barrel_p2p_admin_raft:read_groups()).

%% @doc Collects the data that this node has without asking the servers.
-spec local_facts() -> facts().
local_facts() ->
    add_node_facts(lists:map(fun barrel_p2p_raft_health:last_survey/1, barrel_p2p_raft:groups())).

add_node_facts(Groups) ->
    Stored = [Name || #{entities := Entities} <- Groups, Name <- maps:keys(Entities)],
    Specs = barrel_p2p_entity_stats:specs(),
    #{
        node => node(),
        groups => Groups,
        users => [{Name, Group} || #{backend := {barrel_p2p_raft_store, {Group, Name}}} <- Specs],
        unused => [Name || Name <- Stored, barrel_p2p_raft_admin:check_unused(Name) =:= ok],
        refusals => lists:flatmap(fun barrel_p2p_raft_claim:refusals/1, barrel_p2p_raft:groups()),
        kept => lists:flatmap(fun barrel_p2p_raft_successor:list_kept/1, barrel_p2p_raft:groups()),
        outdated => barrel_p2p_raft_dependency:find_outdated(),
        running => [App || {App, _, _} <- application:which_applications(), is_of_ra(App)]
    }.

is_of_ra(Application) ->
    Application =:= ra orelse Application =:= aten.

%% @doc Evaluates the facts.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(#{groups := Groups} = Facts) ->
    OfGroups = [Finding || Info <- Groups, Finding <- check_group(Info, Facts)],
    Refusals = [to_error(raft_entities_renamed, Reason) || Reason <- maps:get(refusals, Facts, [])],
    Kept = [to_error(raft_replaced, {replaced, File}) || File <- maps:get(kept, Facts, [])],
    check_children(Facts) ++ Refusals ++ Kept ++ OfGroups ++ check_client(Facts) ++ check_version(Facts).

check_version(#{outdated := {ok, {What, Remedy}}, groups := Groups}) ->
    case [Name || #{name := Name, local := server} <- Groups] of
        [] -> [];
        [_ | _] -> [barrel_p2p_finding:new(ra_outdated, notice, What, Remedy, #{})]
    end;
check_version(#{}) ->
    [].

to_error(Id, Reason) ->
    {Cause, Remedy} = barrel_p2p_raft_text:explain(Reason),
    barrel_p2p_finding:new(Id, error, Cause, Remedy, #{}).

check_group(#{status := _} = Info, #{node := Node, unused := Unused}) ->
    lists:append([
        check_local(Info),
        check_status(Info),
        check_rivals(Info),
        check_servers(Info, Node),
        check_disks(map_get(servers, Info), Info),
        check_voters(Info),
        check_listed(Info),
        check_states(Info, Unused)
    ]);
check_group(LocalGroup, #{node := Node}) ->
    OfDisk = check_disks([LocalGroup#{node => Node}], LocalGroup),
    check_local(LocalGroup) ++ check_last_survey(LocalGroup) ++ OfDisk.

%%%===================================================================
%%% The group
%%%===================================================================

check_status(#{status := ok}) ->
    [];
check_status(#{status := {error, Reason}} = Info) ->
    {Cause, Remedy} = barrel_p2p_raft_text:explain(Reason),
    #{details := Details} = Finding = new(raft_unavailable, error, [" serves no requests: ", Cause], Remedy, Info),
    [Finding#{details := Details#{missing => list_missing(Reason)}}].

list_missing({no_majority, Nodes}) -> Nodes;
list_missing(_Reason) -> [].

check_last_survey(#{last_status := {error, _} = Error} = Group) ->
    check_status(Group#{status => Error});
check_last_survey(#{voters := Voters} = Group) ->
    check_spare(Voters, Group);
check_last_survey(_OfClient) ->
    [].

check_rivals(#{rivals := []}) ->
    [];
check_rivals(#{status := {error, {two_groups, _}}}) ->
    [];
check_rivals(#{rivals := Rivals} = Info) ->
    {Cause, Remedy} = barrel_p2p_raft_text:explain({two_groups, Rivals}),
    [new(raft_rivals, error, [" serves no requests, because it exists twice: ", Cause], Remedy, Info)].

check_voters(#{status := ok, servers := Servers} = Info) ->
    Voters = length([Role || #{role := Role} <- Servers, Role =/= learner]),
    %% A learner counts, because it begins to vote without an operator.
    check_spare(Voters, Info) ++ check_parity(length(list_nodes(Servers)), Info);
check_voters(_Info) ->
    [].

%% One voter is a deliberate choice.
check_spare(Voters, #{spare := 0} = Info) when Voters > 1 ->
    What = " has no spare voter: if one more fails, it serves no requests",
    Remedy = [
        "stop no server until the others are healthy, or add one with ", command("add", "NODE", Info)
    ],
    [new(raft_no_spare, warning, What, Remedy, Info)];
check_spare(_Voters, _Info) ->
    [].

check_parity(Count, Info) when Count rem 2 =:= 0 ->
    What = io_lib:format(" has ~b servers, and survives no more failures than with ~b", [
        Count, Count - 1
    ]),
    Remedy = ["run ", command("add", "NODE", Info), ", or ", command("remove", "NODE", Info)],
    [new(raft_even_voters, warning, What, Remedy, Info)];
check_parity(_Count, _Info) ->
    [].

check_listed(#{status := ok, listed := Listed, servers := Servers} = Info) ->
    Actual = list_nodes(Servers),
    case lists:usort(Listed) of
        Actual ->
            [];
        Other ->
            What = [" has the servers ", join(Actual), ", but this node lists ", join(Other)],
            Remedy = [
                "the option servers only locates the group: deploy it with the actual servers, "
                "or change those with ",
                command("add", "NODE", Info), " and ", command("remove", "NODE", Info)
            ],
            [new(raft_servers_differ, warning, What, Remedy, Info)]
    end;
check_listed(_Info) ->
    [].

%% A node has two rows while its new disk replaces the old one.
list_nodes(Servers) ->
    lists:usort([Node || #{node := Node} <- Servers]).

%%%===================================================================
%%% Its servers
%%%===================================================================

check_local(#{local := {failed, Reason}} = Info) ->
    {Cause, Remedy} = barrel_p2p_raft_text:explain(Reason),
    [new(raft_local_failed, error, [" has failed on this node: ", Cause], Remedy, Info)];
check_local(_Info) ->
    [].

check_servers(#{servers := Servers} = Info, Self) ->
    [report_server(Server, Info) || Server <- Servers, needs_report(Server, Self, Info)].

needs_report(#{health := ok}, _Self, _Info) -> false;
needs_report(#{node := Self}, Self, #{local := {failed, _}}) -> false;
needs_report(_Server, _Self, _Info) -> true.

report_server(#{node := Node, health := Health}, #{name := Group} = Info) ->
    {Level, Problem, Remedy} = explain_health(Health, Node, Info),
    What = ["the server ", join([Node]), " of ", describe_group(Group), " ", Problem],
    Details = #{group => Group, node => Node},
    barrel_p2p_finding:new(raft_server_unhealthy, Level, What, Remedy, Details).

explain_health(starting, _Node, _Info) ->
    {notice, "is starting", "wait; if that lasts, run doctor there"};
explain_health(behind, _Node, _Info) ->
    {notice, "is catching up", "wait; if that lasts, check its disk and its link to the leader"};
explain_health(unreachable, Node, Info) ->
    Remedy = ["start the node, or repair its network", suggest_removal(Node, Info)],
    {warning, "does not answer", Remedy};
explain_health(not_started, Node, Info) ->
    Remedy = ["supervise barrel_p2p_raft:child_spec/1 there", suggest_removal(Node, Info)],
    {warning, "runs without the child of the group", Remedy};
explain_health(wiped, _Node, _Info) ->
    Remedy =
        "it copies the states by itself while the other servers have a majority; "
        "if a volume is missing there, mount it and restart the node",
    {warning, "has lost its files", Remedy};
explain_health({failed, Reason}, _Node, _Info) ->
    {Cause, Remedy} = barrel_p2p_raft_text:explain(Reason),
    {warning, ["has failed: ", Cause], Remedy}.

check_disks(Servers, #{name := Group}) ->
    Times = lists:usort([{Node, Ms} || #{node := Node, sync_ms := Ms} <- Servers, is_integer(Ms)]),
    [report_slow_disk(Node, Ms, Group) || {Node, Ms} <- Times, Ms >= ?SLOW_SYNC_MS].

report_slow_disk(Node, Ms, Group) ->
    What = [
        "the server ", join([Node]), " of ", describe_group(Group), " has a slow disk: a sync takes ",
        integer_to_list(Ms), " ms, and saves and elections wait for the syncs of a majority"
    ],
    Remedy =
        "raise the I/O limit of its volume, stop other writers on that disk, or move the data of "
        "the node to a faster one",
    Details = #{group => Group, node => Node, sync_ms => Ms},
    barrel_p2p_finding:new(raft_slow_disk, warning, What, Remedy, Details).

%% A removal needs a majority.
suggest_removal(Node, #{status := ok} = Info) ->
    ["; if it is gone for good, run ", command("remove", join([Node]), Info), " and add another"];
suggest_removal(_Node, _Info) ->
    [].

%%%===================================================================
%%% Entities and clients
%%%===================================================================

check_states(#{entities := Entities} = Info, Unused) ->
    Counts = lists:sort(maps:to_list(maps:with(Unused, Entities))),
    [report_unused(Name, Keys, Info) || {Name, Keys} <- Counts].

report_unused(Name, Keys, Info) ->
    What = [
        " stores ", barrel_p2p_admin_text:count(Keys, "key"), " of the entities ",
        barrel_p2p_admin_text:short_term(Name), ", which no member runs"
    ],
    Remedy = [
        "renamed entities begin without states: deploy them with the previous name (in Elixir, "
        "the option name). If you no longer need the states, run ",
        command("drop", barrel_p2p_admin_text:shell_word(Name), Info), " --force"
    ],
    new(raft_states_unused, warning, What, Remedy, Info).

check_children(#{users := Users, groups := Groups}) ->
    Started = [Group || #{name := Group} <- Groups],
    [report_no_child(Name, Group) || {Name, Group} <- Users, not lists:member(Group, Started)].

report_no_child(Name, Group) ->
    {Cause, Remedy} = barrel_p2p_raft_text:explain({not_started, Group}),
    What = ["the entities ", barrel_p2p_admin_text:short_term(Name), " have no store: ", Cause],
    barrel_p2p_finding:new(raft_not_started, error, What, Remedy, #{group => Group}).

check_client(#{groups := [_ | _] = Groups, running := [_ | _] = Running}) ->
    case lists:all(fun is_settled_client/1, Groups) of
        true ->
            What = [
                "this node is no Raft server, but runs ", join(lists:sort(Running)),
                ", whose heartbeats keep its channels awake"
            ],
            Remedy =
                "unless another library needs them, let the release only load both: {ra, load} and "
                "{aten, load}, or ra: :load with mix. Restart a former server",
            [barrel_p2p_finding:new(raft_client_runs_ra, notice, What, Remedy, #{})];
        false ->
            []
    end;
check_client(_Facts) ->
    [].

%% A founder is a client until its group works.
is_settled_client(#{local := client, status := ok}) -> true;
is_settled_client(#{local := client, last_status := ok}) -> true;
is_settled_client(_Group) -> false.

%%%===================================================================
%%% Text
%%%===================================================================

new(Id, Level, What, Remedy, #{name := Group}) ->
    barrel_p2p_finding:new(Id, Level, [describe_group(Group), What], Remedy, #{group => Group}).

describe_group(Group) ->
    ["the Raft group ", barrel_p2p_text:term(Group)].

command(Verb, Argument, #{name := Group}) ->
    ["barrel_p2p raft ", Verb, " ", barrel_p2p_admin_text:shell_word(Group), " ", Argument].

join(Atoms) ->
    lists:join(", ", lists:map(fun erlang:atom_to_binary/1, Atoms)).
