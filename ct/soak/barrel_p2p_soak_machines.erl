%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Machines for a soak. Each has a network namespace, a small disk, and one node that is set up
%%% as the installer does it: with a token, a `node_dir' and `{min_members, majority}'.
%%%
%%% The VM must run in a mount namespace of its own, whose end removes the networks and the disks.
%%% Its flag `-disks' names a directory for the mount points.
-module(barrel_p2p_soak_machines).

-export([create/1, nodes/1, boot/2, stop/1]).
-export([cut/2, heal/1, wipe_disk/2, fill_disk/2, free_disk/2]).

-compile({no_auto_import, [nodes/1]}).

-export_type([machines/0]).

-type options() :: #{
    names := [atom()],
    %% the number of machines, from the first, that the token names
    contacts := pos_integer(),
    profile := drop_in | default,
    %% for the logs and the token
    dir := file:filename(),
    %% runs on a node after each boot, with the list of all nodes
    launch := fun(([node()]) -> ok)
}.

-record(machines, {
    options :: options(),
    cluster :: cluster:cluster(),
    network :: netns:machines(),
    nodes :: [node()],
    disks :: file:filename(),
    %% the file for the standard output of all VMs
    console :: pid()
}).

-opaque machines() :: #machines{}.

-define(DISK_SIZE, "256m").

-spec create(options()) -> machines().
create(#{names := Names, contacts := Contacts, dir := Dir} = Options) ->
    %% the owner collects the clean-ups of a suite, which are not needed here
    Config = [{priv_dir, Dir}, {owner, spawn_link(timer, sleep, [infinity])}],
    Cluster = cluster:new(Config),
    {ok, Network} = netns:create_lan(Config, Names),
    Nodes = [list_to_atom(lists:concat([Name, "@10.91.0.", N])) || {N, Name} <- lists:enumerate(Names)],
    {ok, Console} = file:open(filename:join(Dir, "console.log"), [append, {encoding, utf8}]),
    {ok, [[Disks]]} = init:get_argument(disks),
    Machines = #machines{
        options = Options,
        cluster = Cluster#{data := Dir, discovery := default},
        network = Network,
        nodes = Nodes,
        disks = Disks,
        console = Console
    },
    ok = write_token(Dir, lists:sublist(Nodes, Contacts)),
    lists:foreach(fun(Node) -> mount_disk(Machines, Node) end, Nodes),
    Machines.

write_token(Dir, Contacts) ->
    Authority = filename:join(Dir, "authority"),
    {ok, _} = barrel_p2p_authority:init(Authority, #{}),
    Request = #{contacts => ["dns:" ++ address(Node) || Node <- Contacts]},
    {ok, Token, _} = barrel_p2p_authority:create(Authority, Request),
    barrel_p2p_private:write_file(filename:join(Dir, "token"), Token).

mount_disk(Machines, Node) ->
    Disk = on_disk(Machines, Node, ""),
    ok = filelib:ensure_path(Disk),
    ok = test_os:mount(Disk, ?DISK_SIZE).

%% @doc Returns the nodes, in the order of `names'.
-spec nodes(machines()) -> [node()].
nodes(#machines{nodes = Nodes}) ->
    Nodes.

%% @doc Starts a node with the code of this VM, and launches its application.
%% The functions of {@link cluster} control it.
-spec boot(machines(), node()) -> ok.
boot(#machines{options = #{launch := Launch}, nodes = Nodes, console = Console} = Machines, Node) ->
    Start = fun() ->
        true = group_leader(Console, self()),
        start_vm(Machines, Node)
    end,
    [Node] = cluster:parallel([Start]),
    ok = cluster:call(Node, erlang, apply, [Launch, [Nodes]]).

start_vm(#machines{options = Options, cluster = Cluster, network = Network} = Machines, Node) ->
    #{dir := Dir, profile := Profile} = Options,
    #{kernel := Kernel, barrel_p2p := Env, flags := Flags} = barrel_p2p_test_profile:read(Profile, []),
    Temporary = cluster:dir(cluster:other_machine(Cluster, atom_to_list(name(Node)))),
    Code = [Path || Path <- code:get_path(), not lists:prefix(code:lib_dir(), Path)],
    cluster:start(Cluster, name(Node), #{
        namespace => map_get(name(Node), Network),
        host => address(Node),
        longnames => true,
        kernel => Kernel,
        env => [{min_members, majority} | Env],
        args => lists:append(Flags) ++ ["-pz" | Code],
        os_env => [
            {"BARREL_P2P_TOKEN_FILE", filename:join(Dir, "token")},
            {"BARREL_P2P_NODE_DIR", on_disk(Machines, Node, "node")},
            {"XDG_RUNTIME_DIR", Temporary},
            {"TMPDIR", Temporary}
        ]
    }).

%% @doc Halts all VMs. Raises if one has written a crash dump.
-spec stop(machines()) -> ok.
stop(#machines{cluster = Cluster}) ->
    cluster:stop(Cluster).

%% @doc Silently drops the packets in these directions, besides those of earlier cuts.
-spec cut(machines(), [{From :: node(), To :: node()}]) -> ok.
cut(#machines{network = Network} = Machines, Directions) ->
    Drop = fun(To, Sources) ->
        Rules = lists:append([drop_rules(Machines, From) || From <- Sources]),
        ok = netns:filter_input(Network, name(To), lists:append(lists:join("; ", Rules)))
    end,
    ByTarget = maps:groups_from_list(fun({_, To}) -> To end, fun({From, _}) -> From end, Directions),
    maps:foreach(Drop, ByTarget).

drop_rules(#machines{nodes = Nodes}, From) ->
    {N, From} = lists:keyfind(From, 2, lists:enumerate(Nodes)),
    ["ip saddr " ++ address(From) ++ " drop", lists:concat(["ip6 saddr fd91::", N, " drop"])].

-spec heal(machines()) -> ok.
heal(#machines{network = Network, nodes = Nodes}) ->
    lists:foreach(fun(Node) -> ok = netns:rules(Network, name(Node), "flush ruleset") end, Nodes).

%% @doc Removes all files of a stopped node, also its key.
-spec wipe_disk(machines(), node()) -> ok.
wipe_disk(Machines, Node) ->
    ok = file:del_dir_r(on_disk(Machines, Node, "node")).

-spec fill_disk(machines(), node()) -> ok.
fill_disk(Machines, Node) ->
    {ok, File} = file:open(on_disk(Machines, Node, "filler"), [append, raw]),
    ok = write_until_full(File, binary:copy(<<0>>, 1 bsl 20)),
    ok = file:close(File).

write_until_full(File, Bytes) ->
    case file:write(File, Bytes) of
        ok -> write_until_full(File, Bytes);
        {error, enospc} -> ok
    end.

-spec free_disk(machines(), node()) -> ok.
free_disk(Machines, Node) ->
    ok = file:delete(on_disk(Machines, Node, "filler")).

on_disk(#machines{disks = Disks}, Node, File) ->
    filename:join([Disks, name(Node), File]).

name(Node) ->
    [Name, _Address] = string:split(atom_to_list(Node), "@"),
    list_to_atom(Name).

address(Node) ->
    [_Name, Address] = string:split(atom_to_list(Node), "@"),
    Address.
