%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The cluster for which {@link history_generator} chooses events: its hosts, and what it offers to
%%% an event. An episode destroys at most one disk beside other faults, so that most writes must survive.
-module(history_cluster).

%% API
-export([new/3, begin_episode/1, hosts/1, contacts/1, next_host/1, max_nodes/0]).
-export([has/2, spend/2, add_hosts/2, remove_host/1]).

-export_type([cluster/0, need/0]).

-type host() :: history_world:host().
-type need() ::
    spare_disk | room | peers | two_nodes | few_nodes | five_nodes | extra_host | volumes | no_raft | no_merge
    | small | large | shop:feature() | most_nodes | absent_contact | current_release.
%% A `small' cluster has up to three nodes. `large' stands for entities that fill many chunks of a sync.
%% The last three decide how a cluster begins, so only a script can have them.

-define(MAX_NODES, 12).

-record(cluster, {
    hosts :: [host()],
    contacts :: pos_integer(),
    features :: [shop:feature() | large],
    next_host :: host(),
    has_spare_disk = false :: boolean()
}).

-opaque cluster() :: #cluster{}.

-spec new([host()], Contacts :: pos_integer(), [shop:feature() | large]) -> cluster().
new(Hosts, Contacts, Features) ->
    Next = lists:max([Contacts | Hosts]) + 1,
    #cluster{hosts = Hosts, contacts = Contacts, features = Features, next_host = Next}.

-spec begin_episode(cluster()) -> cluster().
begin_episode(#cluster{hosts = Hosts, contacts = Contacts} = Cluster) ->
    HasContacts = [Host || Host <- Hosts, Host =< Contacts] -- [1, 2] =/= [],
    Cluster#cluster{has_spare_disk = HasContacts orelse has(pods, Cluster)}.

-spec hosts(cluster()) -> [host()].
hosts(#cluster{hosts = Hosts}) ->
    Hosts.

%% @doc Returns the contacts that run.
-spec contacts(cluster()) -> [host()].
contacts(#cluster{hosts = Hosts, contacts = Count}) ->
    [Host || Host <- Hosts, Host =< Count].

-spec next_host(cluster()) -> host().
next_host(#cluster{next_host = Next}) ->
    Next.

-spec max_nodes() -> pos_integer().
max_nodes() ->
    ?MAX_NODES.

-spec has(need(), cluster()) -> boolean().
has(spare_disk, #cluster{has_spare_disk = HasSpareDisk}) -> HasSpareDisk;
has(room, #cluster{hosts = Hosts}) -> length(Hosts) < ?MAX_NODES;
has(peers, #cluster{hosts = Hosts}) -> length(Hosts) >= 3;
has(two_nodes, #cluster{hosts = Hosts}) -> length(Hosts) =:= 2;
has(small, #cluster{hosts = Hosts}) -> length(Hosts) =< 3;
has(few_nodes, #cluster{hosts = Hosts}) -> length(Hosts) =< 4;
has(five_nodes, #cluster{hosts = Hosts}) -> length(Hosts) >= 5;
has(extra_host, #cluster{hosts = Hosts} = Cluster) -> Hosts =/= contacts(Cluster) andalso length(Hosts) > 3;
has(volumes, Cluster) -> not has(pods, Cluster);
has(no_raft, Cluster) -> not has(raft_entities, Cluster);
has(no_merge, Cluster) -> not has(merge, Cluster);
has(Feature, #cluster{features = Features}) -> lists:member(Feature, Features).

-spec spend([need()], cluster()) -> cluster().
spend(Needs, Cluster) ->
    case lists:member(spare_disk, Needs) of
        true -> Cluster#cluster{has_spare_disk = false};
        false -> Cluster
    end.

%% @doc Adds up to this many hosts, and returns them.
-spec add_hosts(non_neg_integer(), cluster()) -> {[host()], cluster()}.
add_hosts(Wanted, #cluster{hosts = Hosts, next_host = Next} = Cluster) ->
    Count = min(Wanted, ?MAX_NODES - length(Hosts)),
    New = lists:seq(Next, Next + Count - 1),
    {New, Cluster#cluster{hosts = Hosts ++ New, next_host = Next + Count}}.

-spec remove_host(cluster()) -> {host(), cluster()}.
remove_host(#cluster{hosts = Hosts} = Cluster) ->
    {lists:last(Hosts), Cluster#cluster{hosts = lists:droplast(Hosts)}}.
