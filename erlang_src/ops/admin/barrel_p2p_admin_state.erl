%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Admin commands that show the state of this node, mostly from {@link barrel_p2p_node_state}.
%%% Runs in the command's process.
-module(barrel_p2p_admin_state).

-include("barrel_p2p.hrl").

%% Commands
-export([status/2, members/2, views/2, services/2, groups/2, leaders/2, maps/2, streams/2, metrics/2, doctor/2]).
%% Internal
-export([carrier/0]).

%% Service names, groups or leaders per part of the reply.
-define(ROWS_PER_PART, 500).

-spec status([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
status([], _) ->
    {ok, Version} = application:get_key(barrel_p2p, vsn),
    {Uptime, _} = erlang:statistics(wall_clock),
    #{links := Links, endpoint := Endpoint} = barrel_p2p:info(),
    Channels = barrel_p2p_node_state:channels(),
    Admission = maps:merge(trust(), cluster()),
    {ok, maps:merge(maps:merge(endpoint(Endpoint), Admission), #{
        node => node(),
        version => list_to_binary(Version),
        otp => list_to_binary([erlang:system_info(otp_release), ", ERTS ", erlang:system_info(version)]),
        os_pid => list_to_integer(os:getpid()),
        uptime_s => Uptime div 1000,
        state => barrel_p2p_lifecycle:state(),
        carrier => carrier(),
        members => length(barrel_p2p:members()),
        neighbours => length(barrel_p2p:active_view()),
        links => length(Links),
        channels => map_size(Channels),
        channels_asleep => barrel_p2p_node_state:count_asleep(Channels),
        services => length(barrel_p2p:list_services()),
        maps => length(barrel_p2p_node_state:maps())
    })}.

trust() ->
    case barrel_p2p_token:status() of
        #{grant := #{id := Id}, accept_without_token := false} -> #{trust => token, token => Id};
        #{grant := #{id := Id}} -> #{trust => barrel_p2p_dist_keys:get_trust_mode(), token => Id};
        none -> #{trust => barrel_p2p_dist_keys:get_trust_mode()}
    end.

cluster() ->
    case barrel_p2p_token:status() of
        #{cluster := Name} when is_binary(Name) -> #{cluster => Name};
        #{adopted_cluster := Name} when is_binary(Name) -> #{adopted_cluster => Name};
        _ -> #{}
    end.

endpoint(closed) -> #{listens_at => undefined, fingerprint => undefined};
endpoint(#{address := Address, key := Key} = Endpoint) ->
    InUse = maps:filter(fun(_, Value) -> Value =/= undefined andalso Value =/= [] end, maps:with([tcp_port, relays], Endpoint)),
    InUse#{listens_at => barrel_p2p_admin_text:address(Address), fingerprint => barrel_p2p_admin_text:fingerprint(Key)}.

%% @private Returns which carrier the distribution uses.
-spec carrier() -> none | barrel_p2p | other.
carrier() ->
    case {node(), barrel_p2p_dist:is_active()} of
        {'nonode@nohost', _} -> none;
        {_, true} -> barrel_p2p;
        {_, false} -> other
    end.

%% @doc Lists the members, and the missing voters that the directory lacks. Scripts expect a list,
%% so each row has the counts of the majority.
-spec members([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
members([], _) ->
    Members = barrel_p2p_node_state:members(barrel_p2p_node_state:connections()),
    Listed = maps:from_list([{Node, member(Member)} || #{node := Node, key := <<_/binary>>} = Member <- Members]),
    #{voters := Voters} = Description = barrel_p2p_node_state:voters(),
    States = maps:from_list([{barrel_p2p_admin_text:node_of(Name), State} || {Name, State} <- Voters]),
    Missing = maps:from_list([{Node, unlisted_voter(Node)} || {Node, missing} <- maps:to_list(States)]),
    Majority = majority(Description),
    Rows = lists:sort(maps:to_list(maps:merge(Missing, Listed))),
    {ok, [Row#{voter => voter(Node, States), majority => Majority} || {Node, Row} <- Rows]}.

voter(Node, States) ->
    case States of
        #{Node := reachable} -> yes;
        #{Node := missing} -> missing;
        #{} -> no
    end.

majority(#{usage := none}) ->
    undefined;
majority(#{voters := Voters, needed := Needed, spare := Spare}) ->
    #{voters => length(Voters), needed => Needed, spare => Spare}.

unlisted_voter(Node) ->
    Unknown = maps:from_keys([channel_state, rtt_us, path, relay, fingerprint], undefined),
    Unconnected = maps:from_keys([neighbour, link, channel], false),
    Row = maps:merge(Unknown, Unconnected),
    Row#{node => Node, status => unreachable, tags => #{}, address => []}.

member(#{node := Node, key := Key, addresses := Addresses, rtt_us := Rtt, link := Link} = Member) ->
    Shown = maps:with([node, status, neighbour, channel, channel_state, rtt_us], Member),
    (maps:merge(Shown, path(Link)))#{
        link => Rtt =/= undefined,
        tags => barrel_p2p_member_tags:lookup(Node),
        address => [barrel_p2p_admin_text:address(A) || A <- Addresses],
        fingerprint => barrel_p2p_admin_text:fingerprint(Key)
    }.

path(undefined) -> #{path => undefined, relay => undefined};
path(Link) -> maps:with([path, relay], Link).

-spec views([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
views([], _) ->
    {ok, #{active => barrel_p2p:active_view(), passive => barrel_p2p:passive_view()}}.

-spec services([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
services([], _) ->
    {rows, rows(barrel_p2p:list_services())};
services([Text], _) ->
    case lists:filter(barrel_p2p_admin_text:matcher(Text), barrel_p2p:list_services()) of
        [] -> {failed, []};
        Names -> {ok, lists:append([entries(Name) || Name <- Names])}
    end.

%% Names may be unregistered meanwhile, so a batch can be empty.
rows(Names) ->
    fun() ->
        case lists:split(min(?ROWS_PER_PART, length(Names)), Names) of
            {[], []} ->
                done;
            {First, Others} ->
                case lists:append([entries(Name) || Name <- First]) of
                    [] -> (rows(Others))();
                    Rows -> {Rows, rows(Others)}
                end
        end
    end.

entries(Name) ->
    case barrel_p2p:lookup(Name) of
        {ok, Entries} ->
            [#{name => Name, node => node(Pid), pid => Pid, meta => Meta} || #service_entry{pid = Pid, meta = Meta} <- Entries];
        {error, not_found} ->
            []
    end.

-spec groups([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
groups([], _) ->
    {rows, in_parts(group_rows())};
groups([Text], _) ->
    Matches = barrel_p2p_admin_text:matcher(Text),
    case [Row || #{group := Group} = Row <- group_rows(), Matches(Group)] of
        [] -> {failed, []};
        Rows -> {ok, Rows}
    end.

group_rows() ->
    Groups = [Group || #{groups := OfScope} <- barrel_p2p_node_state:scopes(infinity), Group <- OfScope],
    sort_by(fun(#{members := N, scope := Scope, group := Group, local := Local, nodes := Nodes}) -> {-N, Scope, Group, Local, Nodes} end, Groups).

%% @doc Lists the names that have candidates. The quorum is that of the leader, or else of the first candidate.
-spec leaders([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
leaders([], _) ->
    {rows, in_parts(leader_rows())};
leaders([Text], _) ->
    Matches = barrel_p2p_admin_text:matcher(Text),
    case [Row || #{name := Name, hidden := false} = Row <- leader_rows(), Matches(Name)] of
        [] -> {failed, []};
        Rows -> {ok, Rows}
    end.

%% Hidden names come first.
leader_rows() ->
    Rows = [barrel_p2p_node_state:with_name(Leader) || Leader <- barrel_p2p_node_state:leaders()],
    sort_by(fun(#{name := Name, hidden := IsHidden}) -> {not IsHidden, Name} end, Rows).

sort_by(Rank, Rows) ->
    [Row || {_, Row} <- lists:keysort(1, [{Rank(Row), Row} || Row <- Rows])].

in_parts(Rows) ->
    fun() ->
        case lists:split(min(?ROWS_PER_PART, length(Rows)), Rows) of
            {[], []} -> done;
            {First, Others} -> {First, in_parts(Others)}
        end
    end.

-spec maps([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
maps([], _) ->
    Maps = barrel_p2p_node_state:maps_with_stats(),
    {ok, [maps:merge(#{removals => undefined}, maps:with([name, entries, persist, removals], Map)) || Map <- Maps]}.

-spec streams([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
streams([], _) ->
    {ok, barrel_p2p_streams:list()};
streams([Name], _) ->
    {ok, barrel_p2p_streams:list(barrel_p2p_admin_text:node_of(Name))}.

-spec metrics([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
metrics([], _) ->
    {ok, iolist_to_binary(barrel_p2p_metrics:text())}.

-spec doctor([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
doctor(_Options, _) ->
    Findings = barrel_p2p_doctor:findings(barrel_p2p_doctor:facts()),
    case lists:any(fun barrel_p2p_finding:needs_action/1, Findings) of
        true -> {failed, Findings};
        false -> {ok, Findings}
    end.
