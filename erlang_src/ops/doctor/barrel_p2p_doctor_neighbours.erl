%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about this node and its neighbours: reachability, clocks and versions.
%%%
%%% Neighbours are queried over distribution. A node with another carrier or without neighbours is examined alone.
%%% Clocks are also compared with other members, because each of them owns reminders.
-module(barrel_p2p_doctor_neighbours).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).
%% Internal: runs in one process per neighbour
-export([query_neighbour/1]).

-export_type([facts/0]).

-type facts() :: #{
    node := node(),
    %% probes of this node's addresses, from this node and from each neighbour
    reach := [{node(), [barrel_p2p_reach:answer()]}],
    %% local addresses that do not fit into the member record
    left_out := [barrel_p2p_discovery:address()],
    %% where peers see this node, if it is behind a NAT
    outside := [barrel_p2p_discovery:address()],
    %% neighbours that reach this node through a relay or over TCP
    tunnelled := [node()],
    %% the minimum offset of each queried member's clock in milliseconds; positive if it is ahead
    clocks := [{node(), integer()}],
    max_clock_drift_ms := pos_integer(),
    versions := [{node(), Version :: string()}],
    %% neighbours that did not answer
    silent := [node()],
    %% neighbours that refused a channel
    refusing := [node()]
}.

-define(CALL_TIMEOUT_MS, 5000).
%% The members besides the neighbours whose clock is read. Each needs a channel.
-define(MAX_OTHER_CLOCKS, 32).

%% @doc Queries the neighbours. Takes a few seconds if one does not answer.
-spec facts() -> facts().
facts() ->
    Neighbours = barrel_p2p:active_view(),
    Others = lists:sublist(lists:sort(barrel_p2p_directory:members()) -- Neighbours, ?MAX_OTHER_CLOCKS),
    Requests = [{Node, erpc:send_request(node(), ?MODULE, query_neighbour, [Node])} || Node <- Neighbours ++ Others],
    All = [{Node, erpc:receive_response(Request)} || {Node, Request} <- Requests],
    Answers = lists:sublist(All, length(Neighbours)),
    {ok, Version} = application:get_key(barrel_p2p, vsn),
    #{
        node => node(),
        reach =>
            case barrel_p2p_endpoint:info() of
                #{mode := member} -> barrel_p2p_reach:ask_from([node() | Neighbours], barrel_p2p_addresses:announced());
                _ -> []
            end,
        left_out => barrel_p2p_addresses:left_out(),
        outside => barrel_p2p_addresses:outside(),
        tunnelled => tunnelled(Neighbours),
        clocks => [{Node, Ahead} || {Node, {Ahead, _}} <- All],
        max_clock_drift_ms => barrel_p2p_config:get(max_clock_drift_ms),
        versions => [{node(), Version} | [{Node, Theirs} || {Node, {_, Theirs}} <- Answers]],
        silent => [Node || {Node, silent} <- Answers],
        refusing => [Node || {Node, refusing} <- Answers]
    }.

%% @doc Evaluates the facts.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(Facts) ->
    Checks = [fun own_addresses/1, fun left_out/1, fun seen_by_neighbours/1, fun silent/1, fun refusing/1, fun clocks_agree/1, fun versions/1],
    lists:append([Check(Facts) || Check <- Checks]).

own_addresses(#{node := Node, reach := Reach}) ->
    [
        barrel_p2p_finding:new(
            address_dead,
            warning,
            io_lib:format("this node announces ~ts, but cannot reach itself there", [text(Address)]),
            "check whether a firewall drops UDP on this machine, and whether the address is still its own",
            #{address => text(Address)}
        )
     || {Prober, Answers} <- Reach, Prober =:= Node, {Address, {error, _}} <- Answers
    ].

%% No neighbour needs to dial a node that enters through a load balancer.
tunnelled(Neighbours) ->
    case barrel_p2p_endpoint:path_report() of
        #{balancer := unused} -> lists:filter(fun is_tunnelled/1, Neighbours);
        #{} -> Neighbours
    end.

is_tunnelled(Node) ->
    case barrel_p2p_path_stats:summary(Node) of
        {ok, #{path := Path}} -> Path =/= direct;
        {error, _} -> false
    end.

%% A healthy machine can have many addresses, for example one for each network of Docker.
left_out(#{left_out := []}) ->
    [];
left_out(#{left_out := Addresses} = Facts) ->
    case list_failed_probes(Facts) of
        [] -> [];
        [_ | _] -> [describe_left_out(Addresses)]
    end.

describe_left_out(Addresses) ->
    Texts = [text(Address) || Address <- Addresses],
    barrel_p2p_finding:new(
        addresses_left_out,
        notice,
        ["this node does not announce ", lists:join(", ", Texts), ": there is room for four addresses"],
        "if other nodes need one of these addresses, name it in advertise",
        #{addresses => [unicode:characters_to_binary(Text) || Text <- Texts]}
    ).

%% Returns the neighbours that reach none of the announced addresses, with their answers.
list_failed_probes(#{node := Node, reach := Reach}) ->
    [Probe || {Prober, [_ | _] = Answers} = Probe <- Reach, Prober =/= Node, not lists:any(fun is_reached/1, Answers)].

is_reached({_Address, {ok, _}}) -> true;
is_reached({_Address, _Failure}) -> false.

seen_by_neighbours(#{outside := [Outside]}) ->
    [
        barrel_p2p_finding:new(
            behind_nat,
            notice,
            ["this node is behind a NAT and is seen at ", text(Outside), "; members that cannot dial it ask it to dial back, or use a relay"],
            "nothing, unless a relay is too slow; then forward a UDP port to it and name that port in advertise",
            #{address => text(Outside)}
        )
    ];
%% A neighbour needs to reach only one address. barrel_p2p_doctor_paths reports the tunnels.
seen_by_neighbours(#{tunnelled := Tunnelled} = Facts) ->
    [
        barrel_p2p_finding:new(
            unreachable,
            warning,
            io_lib:format("~ts reaches none of the addresses of this node", [Prober]),
            io_lib:format("let UDP in to ~ts, or name what others need in advertise; until then they wait for this node to dial, or need a relay", [
                lists:join(" or ", [text(Address) || {Address, _} <- Answers])
            ]),
            #{neighbour => Prober}
        )
     || {Prober, Answers} <- list_failed_probes(Facts), not lists:member(Prober, Tunnelled)
    ].

silent(#{silent := Silent}) ->
    [
        barrel_p2p_finding:new(
            neighbour_silent,
            warning,
            io_lib:format("the neighbour ~ts does not answer within ~b s", [Node, ?CALL_TIMEOUT_MS div 1000]),
            "check whether that node is frozen or overloaded",
            #{neighbour => Node}
        )
     || Node <- Silent
    ].

refusing(#{refusing := Refusing}) ->
    [
        barrel_p2p_finding:new(
            channel_refused,
            error,
            io_lib:format("no distribution channel opens to the neighbour ~ts, so messages to it are lost", [Node]),
            ["the logs of both nodes name the cause. ", channel_remedy()],
            #{neighbour => Node}
        )
     || Node <- Refusing
    ].

channel_remedy() ->
    case barrel_p2p_token:is_required() of
        true -> "Check net_kernel:allow/1, and remove calls of erlang:set_cookie/2";
        false -> "Give both the same cookie; during a move to tokens, make the authority with --cookie-file"
    end.

%% If most of the compared nodes differ from this one in the same direction, the clock of this node is the wrong one.
clocks_agree(#{clocks := Clocks, max_clock_drift_ms := Max}) ->
    Ahead = [Clock || {_, Ms} = Clock <- Clocks, Ms > Max],
    Behind = [Clock || {_, Ms} = Clock <- Clocks, Ms < -Max],
    Half = (length(Clocks) + 1) div 2,
    if
        length(Ahead) > Half -> [own_clock("behind", Ahead)];
        length(Behind) > Half -> [own_clock("ahead of", Behind)];
        true -> [other_clock(Node, Ms) || {Node, Ms} <- Ahead ++ Behind]
    end.

own_clock(Direction, Clocks) ->
    {Ms, Theirs} = lists:min([{abs(Ahead), Ahead} || {_, Ahead} <- Clocks]),
    barrel_p2p_finding:new(
        own_clock_skew,
        warning,
        io_lib:format("the clock of this node is ~ts those of ~b other nodes by ~b ms or more", [Direction, length(Clocks), Ms]),
        "run NTP on this machine: clocks decide the newest value of a map, and when jobs run",
        #{ahead_ms => -Theirs}
    ).

other_clock(Node, Ahead) ->
    barrel_p2p_finding:new(
        clock_skew,
        warning,
        io_lib:format("the clock of ~ts differs by ~b ms or more", [Node, abs(Ahead)]),
        "run NTP on both machines: clocks decide the newest value of a map, and when jobs run",
        #{neighbour => Node, ahead_ms => Ahead}
    ).

versions(#{node := Node, versions := Versions}) ->
    Own = proplists:get_value(Node, Versions),
    [
        barrel_p2p_finding:new(
            version_differs,
            warning,
            io_lib:format("~ts runs version ~ts of barrel_p2p, and this node ~ts", [Other, Version, Own]),
            "finish the upgrade",
            #{neighbour => Other}
        )
     || {Other, Version} <- Versions, Version =/= Own
    ].

text(Address) ->
    barrel_p2p_admin_text:address(Address).

%% @private Returns a neighbour's clock offset and version.
-spec query_neighbour(node()) -> {Ahead :: integer(), Version :: string()} | silent | refusing.
query_neighbour(Node) ->
    case ask_neighbour(Node) of
        %% At the end of a netsplit, the first call can fail with a dial that began during it.
        refusing -> ask_neighbour(Node);
        Answer -> Answer
    end.

ask_neighbour(Node) ->
    try
        {ok, Version} =
            barrel_p2p_remote:call(Node, application, get_key, [barrel_p2p, vsn], ?CALL_TIMEOUT_MS),
        {barrel_p2p_clock_offset:measure(Node, ?CALL_TIMEOUT_MS), Version}
    catch
        error:{erpc, noconnection} -> refusing;
        %% also a node that is still starting and has no version yet
        error:_ -> silent
    end.
