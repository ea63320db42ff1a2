%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about membership: unreachable members, configured contacts that are not members,
%%% a node that is alone, and a node that lost its name to another.
-module(barrel_p2p_doctor_members).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, local_facts/0, findings/1]).
%% Internal: runs in one process per contact
-export([query_contact/2]).

-export_type([facts/0]).

-type facts() :: #{
    %% this node has a member endpoint: it is named and is not a client
    member := boolean(),
    %% it left on request, or because another node has its name
    left := false | left | name_lost,
    %% how many other members can be reached
    others := non_neg_integer(),
    %% `replaced': see {@link barrel_p2p_replaced}
    unreachable := [{node(), voter | no_voter | replaced}],
    %% the addresses of the unreachable members
    addresses => #{node() => [barrel_p2p_discovery:address()]},
    %% `held': this node reaches a majority of agreed voters, so no other side has one
    majority => held | {lost, Remedy :: unicode:chardata()} | unknown,
    %% the configured contacts that are not members, with their state
    missing := [{node(), contact_state()}],
    dns := barrel_p2p_dns_contacts:status(),
    %% a contact names another node
    configured := boolean(),
    %% there are contacts of any kind, perhaps only this node
    has_contacts => boolean()
}.
-type contact_state() ::
    %% the last attempt to join it failed
    {failed, Reason :: term()}
    %% it is in a separate cluster of this size
    | {apart, Members :: non_neg_integer()}
    %% it lists this node as a member, so the local directory will have it shortly
    | joined
    %% it does not answer over distribution either
    | silent
    | not_asked.

-define(CALL_TIMEOUT_MS, 5000).
%% A netsplit can make thousands of members unreachable.
-define(MAX_NAMES, 10).

%% @doc Queries the contacts that are not members. Takes a few seconds if one does not answer.
-spec facts() -> facts().
facts() ->
    #{missing := Missing} = Facts = local_facts(),
    Requests = [
        {Node, erpc:send_request(node(), ?MODULE, query_contact, [Node, State])}
     || {Node, State} <- Missing
    ],
    Facts#{missing := [{Node, erpc:receive_response(Request)} || {Node, Request} <- Requests]}.

%% @doc Queries no contact.
-spec local_facts() -> facts().
local_facts() ->
    Contacts = barrel_p2p_contacts:names(),
    {Left, Failed} = {barrel_p2p_lifecycle:left(), barrel_p2p_lifecycle:failures()},
    Missing = [Node || Left =:= false, Node <- Contacts, Node =/= node(), not barrel_p2p_directory:is_member(Node)],
    Rows = barrel_p2p_directory:rows(),
    Replaced = barrel_p2p_replaced:list(),
    #{
        member =>
            case barrel_p2p_endpoint:info() of
                #{mode := member} -> true;
                _ -> false
            end,
        left => Left,
        others => length(barrel_p2p_directory:members()),
        unreachable => lists:sort([{Node, role(Node, Replaced)} || {Node, #{status := unreachable}} <- Rows]),
        addresses => maps:from_list([{Node, At} || {Node, #{status := unreachable, addresses := At}} <- Rows]),
        majority => judge_majority(barrel_p2p_doctor_voters:facts()),
        missing => [{Node, known_state(Node, Failed)} || Node <- Missing],
        dns => drop_joined(barrel_p2p_dns_contacts:status(), Rows),
        configured => Contacts -- [node()] =/= [],
        has_contacts => barrel_p2p_contacts:all() =/= []
    }.

judge_majority(Voters) ->
    case {barrel_p2p_doctor_voters:is_lost(Voters), Voters} of
        {true, _} -> {lost, barrel_p2p_doctor_voters:advise(Voters)};
        {false, #{rules := agreed, spare := Spare}} when Spare >= 0 -> held;
        {false, _} -> unknown
    end.

role(Node, Replaced) ->
    case {lists:member(Node, Replaced), barrel_p2p_remembered:is_voter(Node)} of
        {true, _} -> replaced;
        {false, true} -> voter;
        {false, false} -> no_voter
    end.

%% A contact that has restarted since the last attempt joins by itself.
drop_joined(#{failed := Failed} = Dns, Rows) ->
    Joined = lists:append([Addresses || {_, #{status := up, addresses := Addresses}} <- Rows]),
    Dns#{failed := [Failure || {Address, _} = Failure <- Failed, not lists:member(Address, Joined)]}.

known_state(Node, Failed) ->
    case Failed of
        #{Node := Reason} -> {failed, Reason};
        #{} -> not_asked
    end.

%% @private Returns the state of a contact that is not a member. Only the contact knows which cluster it is in.
-spec query_contact(node(), {failed, Reason :: term()} | not_asked) -> contact_state().
query_contact(_Node, {failed, Reason}) ->
    {failed, Reason};
query_contact(Node, not_asked) ->
    try barrel_p2p_remote:call(Node, barrel_p2p, members, [], ?CALL_TIMEOUT_MS) of
        Members ->
            case lists:member(node(), Members) of
                true -> joined;
                false -> {apart, length(Members)}
            end
    catch
        _:_ -> silent
    end.

%% @doc Evaluates the facts.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(#{member := false}) ->
    [];
findings(#{left := name_lost}) ->
    [
        barrel_p2p_finding:new(
            name_lost,
            error,
            "another node has the name of this one, so this node has left its cluster",
            "give one of the two another name; or end the other one, and call barrel_p2p:join/1 here",
            #{}
        )
    ];
findings(#{left := left}) ->
    [
        barrel_p2p_finding:new(
            left,
            notice,
            "this node has left its cluster on request",
            "barrel_p2p join NODE, or a restart, brings it back",
            #{}
        )
    ];
findings(#{others := Others, missing := Missing, unreachable := Unreachable} = Facts) ->
    Contacts = lists:append([contact(Node, State, Others) || {Node, State} <- Missing]),
    unreachable(Unreachable, Facts) ++ alone(Facts) ++ Contacts ++ dns(Facts).

%% A finding about other members leaves the replaced ones out.
unreachable([], _Facts) ->
    [];
unreachable(Unreachable, Facts) ->
    case lists:partition(fun({_Node, Role}) -> Role =:= replaced end, Unreachable) of
        {Replaced, []} -> replaced(Replaced, Facts);
        {_Replaced, Missed} -> missed(Missed, Facts)
    end.

replaced(Replaced, Facts) ->
    #{nodes := Named} = Details = to_details(Replaced, Facts),
    What = ["these members have ended, and other nodes have replaced them: ", names(Named)],
    Remedy = "nothing; barrel_p2p forget --unreachable removes them before their records expire",
    [barrel_p2p_finding:new(members_unreachable, notice, What, Remedy, Details)].

missed(Unreachable, #{others := Others} = Facts) ->
    #{nodes := Named, count := Count} = Details = to_details(Unreachable, Facts),
    What = io_lib:format("this node cannot reach ~b of the ~b members~ts: ~ts", [
        Count, Count + Others + 1, suggest_cut(Count, Facts), names(Named)
    ]),
    %% Devices and short-lived nodes are no voters, and are often away.
    Voters = length([Node || {Node, voter} <- Unreachable]),
    Level =
        case Voters of
            0 -> level(Others);
            _ -> warning
        end,
    [barrel_p2p_finding:new(members_unreachable, Level, What, advise(Voters, Facts), Details)].

to_details(Unreachable, Facts) ->
    Named = [Node || {Node, _} <- lists:sublist(Unreachable, ?MAX_NAMES)],
    Addresses = lists:append(maps:values(maps:with(Named, maps:get(addresses, Facts, #{})))),
    Texts = lists:map(fun barrel_p2p_admin_text:address/1, Addresses),
    #{nodes => Named, addresses => Texts, count => length(Unreachable)}.

advise(_Unreachable, #{majority := {lost, Remedy}}) ->
    Remedy;
advise(_Unreachable, #{majority := held}) ->
    "start them, or repair the network; for a node that is gone for good, start a new one, and run "
    "barrel_p2p forget NODE if this finding stays";
%% The others may be working, so a minority is offered no command that gives them up.
advise(Unreachable, #{others := Others}) when Unreachable > Others + 1 ->
    "check the network of this node, and whether the others run: they may be working without it. "
    "If their machines are lost for good, follow docs/how-to/failures.md";
advise(_Unreachable, _Facts) ->
    "start them, or repair the network; only for a node that is gone for good, run barrel_p2p forget NODE".

suggest_cut(_Unreachable, #{majority := held}) -> "";
suggest_cut(Unreachable, #{others := Others}) when Unreachable > Others -> ", so it may be cut off by a netsplit";
suggest_cut(_Unreachable, _Facts) -> "".

alone(#{unreachable := [_ | _]}) ->
    [];
%% Contacts that lead only to this node describe a cluster of one.
alone(#{configured := false, has_contacts := true, dns := #{empty := [], unresolved := [], failed := []}}) ->
    [];
alone(#{others := 0, configured := false}) ->
    [
        barrel_p2p_finding:new(
            alone,
            notice,
            "this node is the only member of its cluster",
            "if others should be in it, name them in contact_nodes or in its DNS records, or run barrel_p2p join NODE",
            #{}
        )
    ];
alone(#{others := 0, missing := Missing}) ->
    [
        barrel_p2p_finding:new(
            alone,
            warning,
            "this node is the only member of its cluster, though it has contacts",
            ["see the findings about its contacts: ", names([Node || {Node, _} <- Missing])],
            #{contacts => [Node || {Node, _} <- Missing]}
        )
    ];
alone(_) ->
    [].

dns(#{dns := #{empty := Empty, unresolved := Unresolved, failed := Failed}, others := Others}) ->
    [empty_name(Host, Others) || Host <- Empty] ++
        [unresolved_name(Host, Reason, Others) || {Host, Reason} <- Unresolved] ++
        [
            not_joined(barrel_p2p_admin_text:address(Address), Reason, barrel_p2p_dns_contacts:explain(Reason), Others)
         || {Address, Reason} <- Failed
        ].

empty_name(Host, Others) ->
    barrel_p2p_finding:new(
        dns_empty,
        level(Others),
        ["DNS has no address for the contact ", Host],
        "correct the name, or add A, AAAA or SRV records for the nodes; this node keeps trying",
        #{name => unicode:characters_to_binary(Host)}
    ).

unresolved_name(Host, Reason, Others) ->
    barrel_p2p_finding:new(
        dns_failed,
        level(Others),
        io_lib:format("the lookup of the contact ~ts, or of one of its SRV targets, fails: ~0tp", [Host, Reason]),
        "repair the name server; this node keeps trying",
        #{name => unicode:characters_to_binary(Host), reason => Reason}
    ).

not_joined(Contact, Reason, {Cause, Remedy}, Others) ->
    {Id, Level} =
        case Reason of
            {auth, _} -> {contact_refused, warning};
            {mode, _} -> {contact_refused, warning};
            _ -> {contact_unreachable, level(Others)}
        end,
    What = io_lib:format("the contact ~ts is not joined: ~ts", [Contact, Cause]),
    barrel_p2p_finding:new(Id, Level, What, Remedy, contact_details(Contact, Reason)).

contact_details(Contact, {auth, older_release}) -> #{contact => Contact, older_release => true};
contact_details(Contact, _Reason) -> #{contact => Contact}.

%% An unreachable contact may just be restarting, which needs no action while this node has other members.
level(0) -> warning;
level(_Others) -> notice.

contact(Node, {failed, Reason}, Others) ->
    [not_joined(Node, Reason, barrel_p2p_join:explain(Node, Reason), Others)];
contact(_Node, joined, _Others) ->
    [];
contact(Node, {apart, Members}, _Others) ->
    [
        barrel_p2p_finding:new(
            split,
            warning,
            io_lib:format("the contact ~ts is in another cluster, of ~b members", [Node, Members]),
            io_lib:format("nothing, if it has just started: this node asks it once a minute, and the clusters become one. "
                          "Else run: barrel_p2p join ~ts", [Node]),
            #{contact => Node, members => Members}
        )
    ];
contact(Node, not_asked, Others) ->
    What = ["the contact ", atom_to_list(Node), " is not a member"],
    Remedy = "run barrel_p2p doctor, which asks it for the cause",
    [barrel_p2p_finding:new(contact_unreachable, level(Others), What, Remedy, #{contact => Node})];
contact(Node, silent, Others) ->
    [
        barrel_p2p_finding:new(
            contact_unreachable,
            level(Others),
            ["the contact ", atom_to_list(Node), " is not a member and does not answer"],
            "start it, or correct contact_nodes; this node asks it once a minute",
            #{contact => Node}
        )
    ].

names([]) -> "none";
names(Nodes) -> lists:join(", ", [atom_to_list(Node) || Node <- Nodes]).
