%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The cause and the remedy of each error of a Raft group. Pure.
-module(barrel_p2p_raft_text).

%% API
-export([explain/1]).

-define(WIPE, "stop the node, move the directory of its group away, and start it").
-define(GROUP_FILES, "maps/raft/GROUP and maps/group-GROUP").

%% @doc Returns two texts of one line each.
-spec explain(barrel_p2p_raft:reason() | barrel_p2p_raft_health:wait() | term()) ->
    {What :: binary(), Remedy :: binary()}.
explain(Reason) ->
    {What, Remedy} = describe(Reason),
    {to_line(What), to_line(Remedy)}.

describe({not_founded, []}) ->
    {"the servers are founding the group", "if that lasts, barrel_p2p ready on each shows what it waits for"};
describe({not_founded, Missing}) ->
    {["the group is founded when all its servers run, and waits for ", names(Missing)],
        "start barrel_p2p_raft on those nodes, with a writable disk, or correct the option servers"};
describe({servers_differ, Nodes}) ->
    {["the group is not founded, because the option servers is different on ", names(Nodes)],
        "give all nodes the same list"};
describe({no_majority, Missing}) ->
    {["the group has no majority without ", names(Missing)],
        "start those nodes with their disks, or repair the network; if the disks are lost for good, "
        "run barrel_p2p raft recover on a server that has its disk, or restore a backup"};
describe({not_voting, Nodes}) ->
    {["the leader stopped while it added ", names(Nodes), ", and no election can succeed"],
        "run barrel_p2p raft recover, which loses nothing while all servers run, and add the others again"};
describe({restored_without, Nodes}) ->
    {["the states are restored, but these servers do not vote yet: ", names(Nodes)],
        "run barrel_p2p raft add for each of them"};
describe(no_leader) ->
    {"the servers are starting, or electing a leader",
        "if that lasts, check their load, and that they can reach each other"};
describe({disks_lost, Witnesses}) ->
    {["all servers have empty disks, but the group has existed according to ", names(Witnesses)],
        "start the servers with their volumes, or run barrel_p2p raft restore; to begin without "
        "states, stop all nodes and move " ?GROUP_FILES " out of the directory of each"};
describe({two_groups, Nodes}) ->
    {["another group with the same name, and with other states, is known to ", names(Nodes)],
        "if a server has started without its volume, give that back; if those nodes are of a group that "
        "you have given up, stop them and move " ?GROUP_FILES " out of their directories; "
        "otherwise make a backup of each "
        "group that runs, and restore the one to keep, which ends both; give all nodes the same servers"};
describe(unnamed) ->
    {"this VM has no node name, so it is not in the cluster", "run the task on a node, as with rpc"};
describe(starting) ->
    {"the server is starting", "wait for it"};
describe(catching_up) ->
    {"the server is catching up", "wait for it; barrel_p2p raft shows the group"};
describe({catching_up, Node}) ->
    {[names([Node]), " is still catching up"], "it goes on by itself; barrel_p2p raft shows the group"};
describe({failed, Reason}) ->
    describe(Reason);
describe({on_node, Node, Reason}) ->
    {What, Remedy} = describe(Reason),
    {["on ", names([Node]), ": ", What], Remedy};
describe({not_started, Name}) ->
    {["the child of the group ", term(Name), " does not run"],
        "supervise barrel_p2p_raft:child_spec/1 on every node, before the entities"};
describe({missing_dependency, ra, Remedy}) ->
    {"the Raft store needs the library ra", Remedy};
describe({unsafe_dependency, ra, Cause, Remedy}) ->
    {Cause, Remedy};
describe({invalid_option, Option}) ->
    {["the option ", term(Option), " is invalid"], describe_options()};
describe({missing_option, Option}) ->
    {["the option ", term(Option), " is missing"], describe_options()};
describe({disk, Path, Cause}) when Cause =:= missing; Cause =:= damaged ->
    {[Path, " is ", atom_to_list(Cause)],
        "if the other servers have a majority, stop the node, move " ?GROUP_FILES " out of its "
        "directory, and start it; otherwise restore a backup"};
describe({disk, Path, incomplete}) ->
    {["the log in ", Path, " has lost entries"],
        "if the other servers have a majority, " ?WIPE "; otherwise restore a backup, or accept the "
        "loss with barrel_p2p raft recover"};
describe({disk, Path, Cause}) ->
    {[Path, " cannot be used: ", describe_cause(Cause)],
        "free space on that disk, or give this node access; the server then starts by itself"};
describe({renamed, Before}) ->
    {["the disk of this node is that of the server ", names([Before])],
        "start the node under that name; or run barrel_p2p raft remove for that name, and raft add "
        "for this one; without a majority, run barrel_p2p raft recover"};
describe({crashed, Cause}) ->
    {["the server has crashed: ", describe_cause(Cause)],
        "it starts again by itself; if it keeps failing and the others have a majority, " ?WIPE
        "; otherwise restore a backup"};
describe({unreachable, Node}) ->
    {[names([Node]), " does not answer"], "check its name with barrel_p2p members"};
describe({not_a_server, Node}) ->
    {[names([Node]), " is no server of the group"], "barrel_p2p raft lists the servers"};
describe({newer_log, Node}) ->
    {[names([Node]), " has updates that this server lacks"], "run barrel_p2p raft recover there"};
describe({needed_for_majority, []}) ->
    {"a group of two has no majority without one of them", "add a third server, or remove one"};
describe({needed_for_majority, Missing}) ->
    {["the group would have no majority, because it cannot count on ", names(Missing)],
        "wait until those servers are ready and do not drain; replace one that is gone for good"};
describe({file, File, not_a_backup}) ->
    {[File, " is no backup"], "name a file that barrel_p2p raft backup has written"};
describe({file, File, {other_group, Name}}) ->
    {[File, " is a backup of the group ", term(Name)], "name that group, or another file"};
describe({replaced, File}) ->
    {"a recovery or a restore has replaced the group while this server was out of its reach, so "
        "acknowledged updates may be lost",
        ["the states of this server are in ", File, "; to go back to them, make a backup and restore "
        "that file; then move it away"]};
describe({file, File, damaged}) ->
    {[File, " is damaged or incomplete"], "use another copy of the backup"};
describe({file, File, Cause}) ->
    {[File, ": ", describe_cause(Cause)],
        "name a path that the user of the node can use; a backup needs a new name and free space"};
describe({in_use, Entities}) ->
    {["a member still runs the entities ", term(Entities)], "first remove them from all nodes"};
describe({may_be_in_use, Entities, []}) ->
    {["this node does not work, so it cannot tell whether a member has the entities ", term(Entities)],
        "wait until barrel_p2p ready succeeds here"};
describe({may_be_in_use, Entities, Unreachable}) ->
    {["the entities ", term(Entities), " may run on these unreachable members: ", names(Unreachable)],
        "start them, or repair the network; only for a node that is gone for good, run barrel_p2p forget"};
describe({no_states, Entities}) ->
    {["the group has no states of ", term(Entities)], "barrel_p2p raft lists the stored entities"};
describe({entities_renamed, From, To}) ->
    [New, Former] = lists:map(fun barrel_p2p_redact:to_text/1, [To, From]),
    {["the entities ", New, " have no states, and seem to be the former ", Former],
        "set the option name to the former name; if they are other entities, run both on this node, "
        "or delete the old states with barrel_p2p raft drop"};
describe(last_server) ->
    {"that is the only server of the group", "first add another one"};
describe(has_majority) ->
    {"the group has a majority, and needs no recovery", "replace a lost server with raft remove and raft add"};
describe(no_disk) ->
    {"this VM is no member of the cluster, and stores nothing", "choose a member"};
describe(timeout) ->
    {"the group has not answered in time", "check the load and the disks of the servers, and try again"};
%% from a node of a later version
describe(Other) ->
    {term(Other), "see the logs of the servers"}.

describe_options() ->
    "name is an atom, and servers is a list of one, three or five different node names".

describe_cause(Posix) when is_atom(Posix) -> file:format_error(Posix);
describe_cause(Text) when is_binary(Text) -> Text;
describe_cause(Other) -> term(Other).

names(Nodes) ->
    lists:join(", ", lists:map(fun erlang:atom_to_list/1, Nodes)).

term(Term) ->
    barrel_p2p_text:term(Term, 200).

to_line(Text) ->
    unicode:characters_to_binary(barrel_p2p_text:line(Text)).
