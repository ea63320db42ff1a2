%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about the membership of this node: configured contacts that are no members, a node that is alone,
%%% and one that lost its name to another.
-module(barrel_p2p_doctor_members).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).
%% Internal: runs in one process per contact
-export([ask/2]).

-export_type([facts/0]).

-type facts() :: #{
    %% this node is a member of its cluster, and not a client or without a name
    member := boolean(),
    %% it was told to leave, or another node has its name
    left := false | left | name_lost,
    %% how many other members can be reached
    others := non_neg_integer(),
    %% contacts of the configuration that are no members, with what is known of them
    missing := [{node(), contact_state()}],
    dns := barrel_p2p_dns_contacts:status(),
    configured := boolean()
}.
-type contact_state() ::
    %% the last attempt to join it failed
    {failed, Reason :: term()}
    %% it answers, and so many members are in its cluster
    | {apart, Members :: non_neg_integer()}
    %% it has this node among its members: the directory here is about to show it
    | joined
    %% it does not answer over distribution either
    | silent.

-define(ASK_MS, 5000).

%% @doc Asks contacts that are no members. Takes some seconds when one of them does not answer.
-spec facts() -> facts().
facts() ->
    Contacts = barrel_p2p_contacts:names(),
    #{left := Left, failed := Failed} = barrel_p2p_gossip:joining(),
    Missing = [Node || Left =:= false, Node <- Contacts, Node =/= node(), not barrel_p2p_directory:is_member(Node)],
    Asked = [{Node, erpc:send_request(node(), ?MODULE, ask, [Node, maps:find(Node, Failed)])} || Node <- Missing],
    #{
        member =>
            case barrel_p2p_endpoint:info() of
                #{mode := member} -> true;
                _ -> false
            end,
        left => Left,
        others => length(barrel_p2p_directory:members()),
        missing => [{Node, erpc:receive_response(Request)} || {Node, Request} <- Asked],
        dns => barrel_p2p_dns_contacts:status(),
        configured => Contacts -- [node()] =/= []
    }.

%% @private What is known of a contact that is no member. Only itself can say which cluster it is in.
-spec ask(node(), {ok, Reason :: term()} | error) -> contact_state().
ask(_Node, {ok, Reason}) ->
    {failed, Reason};
ask(Node, error) ->
    try erpc:call(Node, barrel_p2p, members, [], ?ASK_MS) of
        Members ->
            case lists:member(node(), Members) of
                true -> joined;
                false -> {apart, length(Members)}
            end
    catch
        _:_ -> silent
    end.

%% @doc Judges the facts.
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
            "this node was told to leave its cluster",
            "barrel_p2p join NODE, or a restart, brings it back",
            #{}
        )
    ];
findings(#{others := Others, missing := Missing} = Facts) ->
    alone(Facts) ++ lists:append([contact(Node, State, Others) || {Node, State} <- Missing]) ++ dns(Facts).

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

dns(#{dns := #{empty := Empty, failed := Failed}, others := Others}) ->
    [empty_name(Host, Others) || Host <- Empty] ++
        [
            not_joined(barrel_p2p_admin_text:address(Address), Reason, barrel_p2p_dns_contacts:explain(Reason), Others)
         || {Address, Reason} <- Failed
        ].

empty_name(Host, Others) ->
    barrel_p2p_finding:new(
        dns_empty,
        level(Others),
        ["DNS has no address for ", Host, " of contact_nodes"],
        "correct the name, or add A, AAAA or SRV records for the nodes; this node goes on asking",
        #{name => unicode:characters_to_binary(Host)}
    ).

not_joined(Contact, Reason, {Cause, Remedy}, Others) ->
    {Id, Level} =
        case Reason of
            {auth, _} -> {contact_refused, warning};
            _ -> {contact_unreachable, level(Others)}
        end,
    What = io_lib:format("the contact ~ts is not joined: ~ts", [Contact, Cause]),
    barrel_p2p_finding:new(Id, Level, What, Remedy, #{contact => Contact}).

%% A contact that does not answer may just be restarted, which needs no action while this node has other members.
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
contact(Node, silent, Others) ->
    [
        barrel_p2p_finding:new(
            contact_unreachable,
            level(Others),
            ["the contact ", atom_to_list(Node), " is no member and does not answer"],
            "start it, or correct contact_nodes; this node asks it once a minute",
            #{contact => Node}
        )
    ].

names([]) -> "none";
names(Nodes) -> lists:join(", ", [atom_to_list(Node) || Node <- Nodes]).
