%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reads what the live page shows. Runs in the caller.
%%%
%%% All sources are local, so reading sends nothing to other nodes. Each list has a `total' and a limited number of `rows'.
%%% The result has no metadata of services, and no keys or values of maps. Names and the rows of `failing'
%%% have data of users only inside {@link barrel_p2p_redact:with_details/1}.
-module(barrel_p2p_page_state).

%% API
-export([read/0, label/1, name/1]).

%% The graph draws these members, and has no room for more.
-define(MAX_MEMBERS, 200).
%% Rows of each other list.
-define(MAX_ROWS, 100).
%% The nodes that are named for one service.
-define(MAX_NODES, 3).
%% Listing the leaders decodes all names, so it is not done for a larger table of candidates.
-define(MAX_CANDIDATE_ROWS, 2000).
%% Any node name fits.
-define(MAX_LABEL_CHARS, 255).
%% A larger term is not formatted: a name may have 60 KiB, and printing an integer takes quadratic time.
-define(MAX_TERM_BYTES, 1024).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns the state as a term for {@link barrel_p2p_cli_show:json/1}. Byte counts are totals, and `clock_ms' is the
%% monotonic time from which the page computes rates.
-spec read() -> map().
read() ->
    #{neighbours := Neighbours, channels := Channels, links := Links} = Connections = barrel_p2p_node_state:connections(),
    Queues = list_queues(),
    #{
        node => label(node()),
        clock_ms => erlang:monotonic_time(millisecond),
        uptime_s => erlang:convert_time_unit(erlang:monotonic_time() - erlang:system_info(start_time), native, second),
        otp => list_to_binary(erlang:system_info(otp_release)),
        draining => barrel_p2p_lifecycle:is_draining(),
        unready => unready(barrel_p2p:ready()),
        traffic => traffic(),
        neighbours => map_size(Neighbours),
        channels => map_size(Channels),
        channels_asleep => barrel_p2p_node_state:count_asleep(Channels),
        members => members(drop_replaced(barrel_p2p_node_state:members(Connections))),
        voters => voters(barrel_p2p_node_state:voters()),
        links => links(Links),
        tokens => tokens(barrel_p2p_node_state:tokens()),
        services => services(),
        groups => groups(),
        maps => maps(),
        rings => rings(),
        entities => entities(),
        raft => raft(),
        queues => #{total => length(Queues), rows => lists:sublist(Queues, ?MAX_ROWS)},
        failing => barrel_p2p_page_jobs:read(Queues),
        leaders => leaders()
    }.

%% @doc Formats any term as a short line of printable text.
-spec label(term()) -> binary().
label(Term) ->
    cut(format(Term)).

%% @doc Like {@link label/1}, for a name that a user has chosen.
-spec name(term()) -> binary().
name(Atom) when is_atom(Atom) -> cut(barrel_p2p_text:name(Atom));
name(Term) -> label(barrel_p2p_redact:term(Term)).

cut(Formatted) ->
    Text = unicode:characters_to_list(Formatted),
    case length(Text) > ?MAX_LABEL_CHARS of
        true -> unicode:characters_to_binary([lists:sublist(Text, ?MAX_LABEL_CHARS), "..."]);
        false -> unicode:characters_to_binary(Text)
    end.

format(Term) ->
    case {erlang:external_size(Term), Term} of
        {Size, _} when Size =< ?MAX_TERM_BYTES; is_atom(Term) -> barrel_p2p_text:value(Term);
        {_, <<Start:?MAX_LABEL_CHARS/binary, _/binary>>} -> [barrel_p2p_text:line(Start), "..."];
        {_, _} when is_atom(element(1, Term)) -> ["{", barrel_p2p_text:term(element(1, Term)), ",...}"];
        {Size, _} -> io_lib:format("(a term of ~b bytes)", [Size])
    end.

%%%===================================================================
%%% Readiness, members, links and tokens
%%%===================================================================

unready(ok) -> [];
unready({error, Reasons}) -> lists:map(fun barrel_p2p_ready:format_reason/1, Reasons).

traffic() ->
    case barrel_p2p_endpoint:info() of
        #{sent_bytes := Sent, received_bytes := Received} -> #{sent => Sent, received => Received};
        {error, closed} -> #{sent => 0, received => 0}
    end.

%% The page draws an unreachable member as a fault. A notice of `doctor' names the replaced ones.
drop_replaced(Members) ->
    Replaced = barrel_p2p_replaced:list(),
    [Member || #{node := Node} = Member <- Members, not lists:member(Node, Replaced)].

%% The rows are this node, then the members with a connection, then the others by name. Unreachable members have at
%% least a quarter of the rows if they need them.
members([Own | Others]) ->
    {Up, Unreachable} = lists:partition(fun(#{status := Status}) -> Status =:= up end, Others),
    ShownUp = lists:sublist([Own | ranked(Up)], ?MAX_MEMBERS - min(length(Unreachable), ?MAX_MEMBERS div 4)),
    Shown = lists:sublist(ShownUp ++ ranked(Unreachable), ?MAX_MEMBERS),
    #{total => 1 + length(Others), unreachable => length(Unreachable), rows => [member_row(Member) || Member <- Shown]}.

ranked(Members) ->
    [Member || {_, Member} <- lists:keysort(1, [{rank(Member), Member} || Member <- Members])].

rank(#{status := unreachable, node := Node}) -> Node;
rank(#{neighbour := Neighbour, channel := Channel, link := Link, node := Node}) -> {not Neighbour, not Channel, Link =:= undefined, Node}.

member_row(#{node := Node, addresses := Addresses, link := Link} = Member) ->
    (maps:with([status, neighbour, channel, channel_state], Member))#{
        name => label(Node),
        address => first_address(Addresses),
        rtt_us => rtt(Link),
        silent_us => silence(Link),
        path => path(Link),
        tags => label(iolist_to_binary(lists:join(", ", barrel_p2p_tags:format(barrel_p2p_member_tags:lookup(Node)))))
    }.

rtt(#{rtt_us := Rtt}) -> Rtt;
rtt(undefined) -> undefined.

silence(#{silent_us := Silence}) -> Silence;
silence(undefined) -> undefined.

path(#{path := Path}) -> Path;
path(undefined) -> undefined.

first_address([Address | _]) -> barrel_p2p_admin_text:address(Address);
first_address([]) -> undefined.

%% The missing voters come first, so that the limit does not hide them.
voters(#{usage := none}) ->
    #{total => 0, rows => []};
voters(#{voters := Voters, needed := Needed, spare := Spare}) ->
    Shown = lists:sublist(lists:keysort(2, Voters), ?MAX_ROWS),
    Rows = [#{name => cut(barrel_p2p_text:line(Name)), state => State} || {Name, State} <- Shown],
    #{total => length(Voters), needed => Needed, spare => Spare, rows => Rows}.

%% The rows are the links that have carried most.
links(Links) ->
    Ranked = lists:keysort(1, [{-(Sent + Received), Link} || #{sent_bytes := Sent, received_bytes := Received} = Link <- maps:values(Links)]),
    #{total => map_size(Links), rows => [link_row(Link) || {_, Link} <- lists:sublist(Ranked, ?MAX_ROWS)]}.

link_row(#{name := Name, relay := Relay, sent_bytes := Sent, received_bytes := Received} = Link) ->
    (maps:with([path, rtt_us, silent_us, sent_packets, lost_packets], Link))#{
        name => label(Name), relay => relay_label(Relay), sent => Sent, received => Received
    }.

relay_label(undefined) -> undefined;
relay_label(Name) -> label(Name).

tokens(#{used := Used, without := Without}) ->
    Tokens = lists:map(fun barrel_p2p_admin_token:row/1, Used) ++ [#{id => none, label => <<>>, members => Without} || Without =/= []],
    #{
        total => length(Tokens),
        rows => [token_row(Token) || Token <- lists:sublist(Tokens, ?MAX_ROWS)]
    };
tokens(none) ->
    undefined.

token_row(#{label := Label, members := Nodes} = Token) ->
    (maps:with([id, state, expires], Token))#{
        label => cut(barrel_p2p_text:line([Label || Label =/= undefined])),
        count => length(Nodes),
        nodes => [label(Node) || Node <- lists:sublist(Nodes, ?MAX_NODES)]
    }.

%%%===================================================================
%%% Services, groups, maps and leaders
%%%===================================================================

services() ->
    #{names := Total} = barrel_p2p_services:stats(),
    Names = barrel_p2p_services:some_names(?MAX_ROWS),
    Rows = [
        #{name => name(Name), count => length(Pids), nodes => [label(node(Pid)) || Pid <- lists:sublist(Pids, ?MAX_NODES)]}
     || Name <- Names, [_ | _] = Pids <- [barrel_p2p_services:pids(Name)]
    ],
    #{total => Total, rows => Rows}.

groups() ->
    Scopes = barrel_p2p_node_state:scopes(?MAX_ROWS),
    Rows = [
        (maps:with([members, local, nodes], Row))#{scope => name(Scope), name => name(Group)}
     || #{scope := Scope, groups := Groups} <- Scopes, #{group := Group} = Row <- Groups
    ],
    #{total => lists:sum([Total || #{total := Total} <- Scopes]), rows => Rows}.

maps() ->
    Maps = [Map || #{internal := false} = Map <- barrel_p2p_node_state:maps()],
    Rows = [(maps:with([entries, persist], Map))#{name => name(Name)} || #{name := Name} = Map <- lists:sublist(Maps, ?MAX_ROWS)],
    #{total => length(Maps), rows => Rows}.

%% Queues beyond ten times the rows are not counted.
list_queues() ->
    barrel_p2p_admin_reminders:list_queues(10 * ?MAX_ROWS).

entities() ->
    Entities = barrel_p2p_admin_entities:list(),
    #{total => length(Entities), rows => lists:sublist(Entities, ?MAX_ROWS)}.

raft() ->
    Groups = barrel_p2p_raft:groups(),
    Rows = [raft_row(barrel_p2p_raft_health:last_survey(Name)) || Name <- lists:sublist(Groups, ?MAX_ROWS)],
    #{total => length(Groups), rows => Rows}.

raft_row(#{name := Name, local := Local} = Survey) ->
    #{
        name => name(Name),
        role => raft_role(Local),
        status => raft_status(Survey),
        voters => maps:get(voters, Survey, undefined),
        spare => maps:get(spare, Survey, undefined)
    }.

raft_role({failed, _Reason}) -> failed;
raft_role(Role) -> Role.

%% A client does not watch a group that has worked.
raft_status(#{last_status := {error, _}}) -> unavailable;
raft_status(#{last_status := ok, local := server}) -> serving;
raft_status(_Survey) -> undefined.

rings() ->
    Rings = barrel_p2p_admin_rings:list(),
    #{total => length(Rings), rows => lists:sublist(Rings, ?MAX_ROWS)}.

%% The total is `undefined' if there are too many candidates to list.
leaders() ->
    case barrel_p2p_node_state:leaders(?MAX_CANDIDATE_ROWS) of
        too_many ->
            #{total => undefined, rows => []};
        Leaders ->
            Shown = [Row || #{hidden := false} = Row <- lists:map(fun barrel_p2p_node_state:with_name/1, Leaders)],
            #{total => length(Shown), rows => [leader_row(Row) || Row <- lists:sublist(Shown, ?MAX_ROWS)]}
    end.

leader_row(#{name := Name, leader := undefined, candidates := Count}) -> #{name => name(Name), node => undefined, candidates => Count};
leader_row(#{name := Name, leader := Node, candidates := Count}) -> #{name => name(Name), node => label(Node), candidates => Count}.
