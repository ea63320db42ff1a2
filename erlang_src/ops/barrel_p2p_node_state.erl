%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reads the members, links, tokens, groups, maps, leaders and voters of this node for operators:
%%% commands, live page and metrics.
%%%
%%% The functions run in the caller and send nothing to other nodes. Each reads a source once, however many rows it returns.
-module(barrel_p2p_node_state).

%% API
-export([links/0, channels/0, count_asleep/1, connections/0, members/1, count_members/0]).
-export([tokens/0, scopes/1, maps/0, maps_with_stats/0, leaders/0, leaders/1, with_name/1, voters/0]).

-export_type([channels/0, connections/0, member/0, tokens/0, scope/0, replicated_map/0, leader/0]).
-export_type([voters/0, majority_usage/0]).

%% `undefined' for a channel of another carrier.
-type channels() :: #{node() => barrel_p2p_dist_sleep:state() | undefined}.
-type connections() :: #{
    neighbours := #{node() => true},
    channels := channels(),
    links := #{Name :: binary() => map()},
    %% the shortest round trip to each peer, also over a link that is being replaced
    rtts := #{Name :: binary() => Microseconds :: non_neg_integer()}
}.
-type member() :: #{
    node := node(),
    status := up | unreachable,
    %% `undefined' for this node while it has no member endpoint
    key := barrel_p2p_nif:public_key() | undefined,
    addresses := [barrel_p2p_discovery:address()],
    neighbour := boolean(),
    channel := boolean(),
    channel_state := barrel_p2p_dist_sleep:state() | undefined,
    link := map() | undefined,
    rtt_us := non_neg_integer() | undefined
}.
-type tokens() :: #{
    own := barrel_p2p_token:status(),
    %% the grants of the members, with `state' and `members'
    used := [map()],
    %% the members that have no token
    without := [node()]
}.
-type scope() :: #{
    scope := barrel_p2p_pg:scope(),
    groups := [#{scope | group | members | local | nodes => term()}],
    %% all groups, and the hidden and the refused memberships
    total | hidden | refused => non_neg_integer()
}.
-type replicated_map() :: #{name := atom(), entries := non_neg_integer(), persist | internal => boolean(), atom() => term()}.
-type leader() :: #{
    %% the encoded name
    key := binary(),
    leader := node() | undefined,
    fence := barrel_p2p_fences:fence() | undefined,
    %% that of the leader, or else of the first candidate
    quorum := barrel_p2p_leader_election:quorum(),
    candidates := pos_integer(),
    %% the status of the candidate of this node
    own := leading | waiting | stopping | undefined
}.
%% `quorums': an election, or a local queue or map of entities, uses a majority. `stored': the cluster
%% has agreed on voters for another reason, such as a cold start or the work of other nodes.
-type majority_usage() :: quorums | stored | none.
%% {@type barrel_p2p_voters:description()} with `usage'.
-type voters() :: #{
    rules := agreed | unfounded,
    voters := [{Name :: binary(), reachable | missing}],
    needed := pos_integer(),
    spare := integer(),
    usage := majority_usage()
}.

%% The live page reads the voters each second, so a larger table of candidates is not searched.
-define(MAX_CANDIDATE_ROWS, 2000).

%% @doc Returns the link to each peer that is not a client.
-spec links() -> #{Name :: binary() => map()}.
links() ->
    barrel_p2p_endpoint:index_links(barrel_p2p_endpoint:links()).

%% @doc Returns the neighbours, channels and links. There are no neighbours if the gossip node does not reply.
-spec connections() -> connections().
connections() ->
    {Active, _Passive} = barrel_p2p_gossip:views(),
    Links = barrel_p2p_endpoint:links(),
    #{
        neighbours => maps:from_keys(Active, true),
        channels => channels(),
        links => barrel_p2p_endpoint:index_links(Links),
        rtts => maps:from_list(lists:reverse(lists:sort([{Name, Rtt} || #{name := Name, client := false, rtt_us := Rtt} <- Links])))
    }.

%% @doc Returns the state of the channel to each connected node.
-spec channels() -> channels().
channels() ->
    States = [{Node, State} || #{node := Node, state := State} <- barrel_p2p_dist_ctrl:states()],
    maps:merge(maps:from_keys(nodes(connected), undefined), maps:from_list(States)).

%% @doc Returns how many of these channels are asleep.
-spec count_asleep(channels()) -> non_neg_integer().
count_asleep(Channels) ->
    length([Node || {Node, asleep} <- maps:to_list(Channels)]).

%% @doc Returns this node, and then the other members in no order.
-spec members(connections()) -> [member(), ...].
members(#{neighbours := Neighbours, channels := Channels, links := Links, rtts := Rtts}) ->
    [
        (maps:with([status, key, addresses], Record))#{
            node => Node,
            neighbour => is_map_key(Node, Neighbours),
            channel => is_map_key(Node, Channels),
            channel_state => maps:get(Node, Channels, undefined),
            link => maps:get(atom_to_binary(Node), Links, undefined),
            rtt_us => maps:get(atom_to_binary(Node), Rtts, undefined)
        }
     || {Node, Record} <- [{node(), own_record()} | barrel_p2p_directory:rows()]
    ].

own_record() ->
    case barrel_p2p_endpoint:info() of
        #{mode := member, key := Key} -> #{status => up, key => Key, addresses => barrel_p2p_addresses:announced()};
        _ -> #{status => up, key => undefined, addresses => []}
    end.

%% @doc Returns the number of other members by status.
-spec count_members() -> [{up | unreachable, non_neg_integer()}].
count_members() ->
    Rows = barrel_p2p_directory:rows(),
    [{Status, length([1 || {_, #{status := Actual}} <- Rows, Actual =:= Status])} || Status <- [up, unreachable]].

%% @doc Returns the tokens that members use, the oldest first, or `none' if this node has no token.
-spec tokens() -> tokens() | none.
tokens() ->
    case barrel_p2p_token:status() of
        #{revoked := Revoked} = Own ->
            Users = maps:groups_from_list(fun({_, Grant}) -> Grant end, fun({Node, _}) -> Node end, maps:to_list(barrel_p2p_revocation:members())),
            Used = [
                {Created, Grant#{state => token_state(Grant, Revoked), members => lists:sort(Nodes)}}
             || {#{created := Created} = Grant, Nodes} <- maps:to_list(Users)
            ],
            #{own => Own, used => [Grant || {_, Grant} <- lists:sort(Used)], without => lists:sort(maps:get(none, Users, []))};
        none ->
            none
    end.

token_state(#{id := Id} = Grant, Revoked) ->
    case lists:member(Id, Revoked) of
        true -> revoked;
        false -> barrel_p2p_token:state(Grant)
    end.

%% @doc Returns the running scopes, sorted, with at most `Limit' groups in all of them together.
-spec scopes(Limit :: non_neg_integer() | infinity) -> [scope()].
scopes(Limit) ->
    {Scopes, _Read} = lists:mapfoldl(fun(Scope, Read) -> scope(Scope, Read, Limit) end, 0, barrel_p2p_pg_scope:running()),
    Scopes.

scope({Scope, #{table := Table, hidden := Hidden, refused := Refused}}, Read, Limit) ->
    Groups = [
        #{scope => Scope, group => Group, members => Members, local => Local, nodes => OtherNodes + min(Local, 1)}
     || {Group, Members, Local, OtherNodes} <- sizes(Table, Read, Limit)
    ],
    %% the size of the table also counts the groups whose members are all on draining nodes
    Total =
        case Read + length(Groups) of
            Limit -> barrel_p2p_ets:size(Table);
            _ -> length(Groups)
        end,
    {#{scope => Scope, groups => Groups, total => Total, hidden => Hidden, refused => Refused}, Read + length(Groups)}.

sizes(Table, _Read, infinity) -> barrel_p2p_pg_table:sizes(Table);
sizes(_Table, Limit, Limit) -> [];
sizes(Table, Read, Limit) -> barrel_p2p_pg_table:sizes(Table, Limit - Read).

%% @doc Returns the maps, sorted. An `internal' map belongs to the library.
-spec maps() -> [replicated_map()].
maps() ->
    [
        #{name => Name, entries => barrel_p2p_ets:size(Table), persist => Persist, internal => is_map_key(internal, Options)}
     || Name <- barrel_p2p_map_sup:names(),
        {ok, #{table := Table, options := #{persist := Persist} = Options}} <- [barrel_p2p_map_sup:find(Name)]
    ].

%% @doc Like {@link maps/0}, with the keys of {@link barrel_p2p_map_stats:stats()} if the gossip node replies.
-spec maps_with_stats() -> [replicated_map()].
maps_with_stats() ->
    Stats = barrel_p2p_map_stats:all(),
    [maps:merge(maps:get(Name, Stats, #{}), Map) || #{name := Name} = Map <- maps()].

%% @doc Returns the names that have a candidate on a reachable node. They stay encoded, see {@link with_name/1}.
-spec leaders() -> [leader()].
leaders() ->
    [
        (office(barrel_p2p_leader_election:leader(Candidates), First))#{
            key => Key, candidates => length(Candidates), own => hd([Status || #{status := Status} <- Own] ++ [undefined])
        }
     || Key <- barrel_p2p_leader_candidates:keys(),
        Own <- [[Candidate || {ok, _, Candidate} <- [barrel_p2p_leader_candidates:find_own(Key)]]],
        [First | _] = Candidates <- [Own ++ barrel_p2p_leader_candidates:others(Key)]
    ].

office({ok, #{pid := Pid, fence := Fence, quorum := Quorum}}, _First) -> #{leader => node(Pid), fence => Fence, quorum => Quorum};
office(error, #{quorum := Quorum}) -> #{leader => undefined, fence => undefined, quorum => Quorum}.

%% @doc Like {@link leaders/0}, unless the table of candidates has more than `MaxRows' rows.
-spec leaders(MaxRows :: pos_integer()) -> [leader()] | too_many.
leaders(MaxRows) ->
    case barrel_p2p_ets:size(barrel_p2p_leader_candidates) > MaxRows of
        true -> too_many;
        false -> leaders()
    end.

%% @doc Replaces `key' and `own' with `name' and `hidden'. Decoding a name creates atoms or counts a refusal.
-spec with_name(leader()) -> #{name := term(), hidden := boolean(), atom() => term()}.
with_name(#{key := Key} = Leader) ->
    Row = maps:without([key, own], Leader),
    case barrel_p2p_canonical:decode(Key) of
        {ok, Name, _} -> Row#{name => Name, hidden => false};
        {error, _} -> Row#{name => undefined, hidden => true}
    end.

%% @doc Returns who votes, and what depends on a majority.
-spec voters() -> voters().
voters() ->
    Description = barrel_p2p_voters:describe(),
    case {barrel_p2p_coordination:uses_majority() orelse has_majority_election(), Description} of
        {true, _} -> Description#{usage => quorums};
        {false, #{rules := agreed}} -> Description#{usage => stored};
        {false, _} -> Description#{usage => none}
    end.

has_majority_election() ->
    case leaders(?MAX_CANDIDATE_ROWS) of
        too_many -> false;
        Leaders -> lists:any(fun(#{quorum := Quorum}) -> Quorum =:= majority end, Leaders)
    end.
