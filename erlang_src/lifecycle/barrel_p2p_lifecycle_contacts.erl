%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The outcomes of the joins of a node. A pure part of {@link barrel_p2p_lifecycle_machine}.
-module(barrel_p2p_lifecycle_contacts).

%% Changing
-export([new/1, handle_event/2, set_named/2, forget_dials/1, forget_outcomes/1]).
%% Reading
-export([configured/1, names_only_itself/1]).
-export([reasons/1, outcome/1, sought/1, remembered/1, unmet/1, failures/1, failed/1, dns/1]).
-export([is_dialling/1, is_syncing/1, is_settled/1, refusals/1, refusing/1, brings_refusal/1, has_older/1]).

-export_type([contacts/0, configured/0, event/0, reason/0, failure/0]).

%% The other named contacts, and the labels of the `dns:' and `tcp:' contacts.
-type configured() :: [node() | string()].
-type event() ::
    %% the process `barrel_p2p_gossip' has started; the gossip node has restarted, or has left
    started | restarted | left
    | {configured, configured()}
    %% the members that the node knew when it began to search
    | {remembered, [node()]}
    | {dns, barrel_p2p_dns_contacts:status()}
    | {dialling | contact_joined, node(), member | stranger}
    | {join_failed, node(), Reason :: term()}
    %% the dial that finds the name of a contact has begun
    | {dialling, barrel_p2p_join:tcp_contact(), stranger}
    %% a join or such a dial has ended, and that is no failure
    | {join_ended, node() | barrel_p2p_join:tcp_contact()}
    | {node_up | node_down, node()}.
-type reason() ::
    not_started
    %% contacts that have not answered yet
    | {joining, [node()]}
    %% contacts that were reached but refused in authentication; no contact was joined
    | {refused, [node()]}
    %% the same for `dns:' and `tcp:' contacts; `unresolved' until their lookup has succeeded once
    | {dns, joining | refused | unresolved}.
-type failure() :: {node() | barrel_p2p_join:address(), Reason :: term()}.

-record(contacts, {
    configured :: configured(),
    remembered = unknown :: [node()] | unknown,
    dns = unknown :: barrel_p2p_dns_contacts:status() | unknown,
    %% the joins that have no outcome yet
    dialling = #{} :: #{node() | barrel_p2p_join:tcp_contact() => member | stranger},
    %% the last failure of each contact, until it becomes a member
    failures = #{} :: #{node() => Reason :: term()},
    has_seen_member = false :: boolean()
}).

-opaque contacts() :: #contacts{}.

%%%===================================================================
%%% Changing
%%%===================================================================

%% @doc Returns the state before the first dial.
-spec new(configured()) -> contacts().
new(Configured) ->
    #contacts{configured = Configured}.

%% @doc Applies an event of the machine.
-spec handle_event(barrel_p2p_lifecycle_machine:event(), contacts()) -> contacts().
handle_event(started, Contacts) ->
    %% the process of the DNS contacts starts later
    forget_outcomes(Contacts#contacts{dns = unknown});
handle_event(Lost, Contacts) when Lost =:= restarted; Lost =:= left; Lost =:= closed ->
    forget_dials(Contacts);
handle_event({configured, Configured}, Contacts) ->
    Contacts#contacts{configured = Configured};
handle_event({remembered, Nodes}, Contacts) ->
    Contacts#contacts{remembered = Nodes};
handle_event({dns, Status}, Contacts) ->
    Contacts#contacts{dns = Status};
handle_event({dialling, Node, Standing}, #contacts{dialling = Dialling} = Contacts) ->
    Contacts#contacts{dialling = Dialling#{Node => Standing}};
handle_event({contact_joined, Node, _Standing}, Contacts) ->
    end_dial(Node, Contacts);
handle_event({join_ended, Node}, Contacts) ->
    end_dial(Node, Contacts);
handle_event({join_failed, Node, Reason}, #contacts{failures = Failures} = Contacts) ->
    end_dial(Node, Contacts#contacts{failures = Failures#{Node => Reason}});
handle_event({node_up, Node}, #contacts{failures = Failures} = Contacts) ->
    Met = Contacts#contacts{has_seen_member = true, failures = maps:remove(Node, Failures)},
    update_dial(Node, member, Met);
handle_event({node_down, Node}, Contacts) ->
    update_dial(Node, stranger, Contacts);
handle_event(_Event, Contacts) ->
    Contacts.

%% @doc Reports that the node has got its name, and with it the contacts of its token and its files.
-spec set_named(configured(), contacts()) -> contacts().
set_named(Configured, Contacts) ->
    Contacts#contacts{configured = Configured, remembered = unknown}.

%% @doc Stops waiting for the joins that have no outcome yet.
-spec forget_dials(contacts()) -> contacts().
forget_dials(Contacts) ->
    Contacts#contacts{dialling = #{}}.

%% @doc Prepares a new search.
-spec forget_outcomes(contacts()) -> contacts().
forget_outcomes(Contacts) ->
    Contacts#contacts{dialling = #{}, failures = #{}, remembered = unknown}.

end_dial(Node, #contacts{dialling = Dialling} = Contacts) ->
    Contacts#contacts{dialling = maps:remove(Node, Dialling)}.

update_dial(Node, Standing, #contacts{dialling = Dialling} = Contacts) when is_map_key(Node, Dialling) ->
    Contacts#contacts{dialling = Dialling#{Node := Standing}};
update_dial(_Node, _Standing, Contacts) ->
    Contacts.

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Returns why the contacts keep the node from being ready. None does once a member has been up.
-spec reasons(contacts()) -> [reason()].
reasons(#contacts{dns = unknown}) ->
    [not_started];
reasons(#contacts{has_seen_member = true}) ->
    [];
reasons(#contacts{dns = Dns, failures = Failures} = Contacts) ->
    named_reasons(names(Contacts), Failures) ++ dns_reasons(Dns).

named_reasons(Names, Failures) ->
    Refusing = [Node || {Node, {auth, _}} <- maps:to_list(maps:with(Names, Failures))],
    case Names -- maps:keys(Failures) of
        [] when Refusing =:= [] -> [];
        [] -> [{refused, lists:sort(Refusing)}];
        Waiting -> [{joining, Waiting}]
    end.

dns_reasons(#{pending := true}) ->
    [{dns, joining}];
dns_reasons(#{failed := Failed, incomplete := IsIncomplete}) ->
    Refused = lists:usort([{dns, refused} || {_Address, {auth, _}} <- Failed]),
    case IsIncomplete of
        true -> Refused ++ [{dns, unresolved}];
        false -> Refused
    end.

%% @doc Returns whether a contact may still admit the node.
-spec outcome(contacts()) -> token_refused | all_failed | open.
outcome(Contacts) ->
    Codes = [Code || {_Contact, {auth, {refused, Code}}} <- refusals(Contacts)],
    Open = lists:keydelete(refused, 1, reasons(Contacts)) -- [{dns, refused}],
    case {lists:any(fun barrel_p2p_token:is_refusal/1, Codes), Open} of
        {true, _} -> token_refused;
        {false, []} when not Contacts#contacts.has_seen_member -> all_failed;
        {false, _} -> open
    end.

%% @doc Returns the contacts.
-spec configured(contacts()) -> configured().
configured(#contacts{configured = Configured}) ->
    Configured.

%% @doc Whether the contacts are known to stand for no other node. Valid until the node meets a member.
%% A name without an address stands for a node that is down.
-spec names_only_itself(contacts()) -> boolean().
names_only_itself(#contacts{configured = []}) ->
    true;
names_only_itself(#contacts{dns = #{incomplete := false, contacts := Found}} = Contacts) ->
    names(Contacts) =:= [] andalso lists:all(fun is_one_known_node/1, maps:values(Found));
names_only_itself(#contacts{}) ->
    false.

is_one_known_node([NodeOrAddress]) -> is_atom(NodeOrAddress);
is_one_known_node(_Behind) -> false.

%% @doc Returns the contacts and the remembered members, sorted.
-spec sought(contacts()) -> configured().
sought(#contacts{configured = Configured, remembered = unknown}) -> lists:usort(Configured);
sought(#contacts{configured = Configured, remembered = Nodes}) -> lists:usort(Configured ++ Nodes).

%% @doc Returns the members that the node knew when it began to search.
-spec remembered(contacts()) -> [node()] | unknown.
remembered(#contacts{remembered = Nodes}) ->
    Nodes.

%% @doc Returns the remembered members, unless the node has met any member since its start.
-spec unmet(contacts()) -> [node()].
unmet(#contacts{has_seen_member = false, remembered = Nodes}) when is_list(Nodes) -> Nodes;
unmet(#contacts{}) -> [].

%% @doc Returns why the last join of each contact failed, unless it has become a member since.
-spec failures(contacts()) -> #{node() => Reason :: term()}.
failures(#contacts{failures = Failures}) ->
    Failures.

%% @doc Returns the configured and the refusing contacts among the {@link failures/1}.
-spec failed(contacts()) -> [node()].
failed(#contacts{failures = Failures} = Contacts) ->
    lists:usort([Node || Node <- names(Contacts), is_map_key(Node, Failures)] ++ refusing(Contacts)).

%% @doc Returns the last state of the contacts from DNS, or an empty map before the first one.
-spec dns(contacts()) -> barrel_p2p_dns_contacts:status() | #{}.
dns(#contacts{dns = unknown}) -> #{};
dns(#contacts{dns = Status}) -> Status.

%% @doc Whether a join has no outcome yet.
-spec is_dialling(contacts()) -> boolean().
is_dialling(#contacts{dialling = Dialling} = Contacts) ->
    map_size(Dialling) > 0 orelse maps:get(pending, dns(Contacts), false).

%% @doc Whether a contact has answered, and its sync has not ended.
-spec is_syncing(contacts()) -> boolean().
is_syncing(#contacts{dialling = Dialling}) ->
    lists:member(member, maps:values(Dialling)).

%% @doc Whether each contact has been joined, or has failed once.
-spec is_settled(contacts()) -> boolean().
is_settled(#contacts{remembered = Nodes, dns = #{pending := false}} = Contacts) when is_list(Nodes) ->
    maps:keys(Contacts#contacts.dialling) -- maps:keys(Contacts#contacts.failures) =:= [];
is_settled(#contacts{}) ->
    false.

%% @doc Returns the contacts that run and do not admit the node.
-spec refusals(contacts()) -> [failure()].
refusals(#contacts{failures = Failures} = Contacts) ->
    Named = [Failure || {_, Reason} = Failure <- maps:to_list(Failures), is_refusal(Reason)],
    lists:sort(Named) ++ dns_refusals(dns(Contacts)).

%% @doc Returns the named ones of those.
-spec refusing(contacts()) -> [node()].
refusing(Contacts) ->
    [Node || {Node, _Reason} <- refusals(Contacts), is_atom(Node)].

%% @doc Whether a contact was refused for its release. The gossip node does not list a contact whose
%% handshake has failed for that reason.
-spec has_older(contacts()) -> boolean().
has_older(Contacts) ->
    lists:keymember({auth, older_release}, 2, refusals(Contacts)).

%% @doc Whether an event reports such a refusal.
-spec brings_refusal(barrel_p2p_lifecycle_machine:event()) -> boolean().
brings_refusal({join_failed, _Node, Reason}) -> is_refusal(Reason);
brings_refusal({dns, Status}) -> dns_refusals(Status) =/= [];
brings_refusal(_Event) -> false.

%% With `wrong_name' the contact has not answered. `{auth, refused}' is another secret, noticed on
%% this side.
is_refusal({auth, {refused, Code}}) -> Code =/= wrong_name;
is_refusal({auth, older_release}) -> true;
is_refusal(Reason) -> Reason =:= {auth, refused}.

%% Any host can send a plain refusal. One about the key of this node comes from a node that has the
%% secret. One about its token counts too, because a wrong token would otherwise found a second cluster.
dns_refusals(Status) ->
    Failed = maps:get(failed, Status, []),
    [Failure || {_, {auth, {refused, Code}}} = Failure <- Failed, is_about_this_node(Code)] ++
        [Failure || {_, {auth, older_release}} = Failure <- Failed].

is_about_this_node(Code) ->
    lists:member(Code, [changed_key, unknown_key, distrusted, conflict]) orelse
        barrel_p2p_token:is_refusal(Code).

names(#contacts{configured = Configured}) ->
    lists:filter(fun erlang:is_atom/1, Configured).
