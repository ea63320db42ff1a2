%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Puts each finding below the one that causes it. Pure.
%%%
%%% The tool and the live page omit the remedy of a consequence, and the alerts omit all of it. So a
%%% rule belongs here only if the remedy of the cause also ends the consequence.
-module(barrel_p2p_doctor_causes).

%% API
-export([fold/1, to_list/1]).

-export_type([incident/0]).

-type finding() :: barrel_p2p_finding:finding().
%% Its level is the most severe one of its findings.
-type incident() :: #{cause := finding(), consequences := [finding()], level := barrel_p2p_finding:level()}.

%% @doc Groups the findings. The most severe incident comes first.
-spec fold([finding()]) -> [incident()].
fold(Findings) ->
    Rooted = [{find_root(Finding, Findings), Finding} || Finding <- Findings],
    Roots = lists:uniq([Root || {Root, Root} <- Rooted]),
    barrel_p2p_finding:sort_by_level([to_incident(Root, Rooted) || Root <- Roots]).

%% @doc Returns all findings. A consequence follows its cause, and has the id of that as `caused_by'.
-spec to_list([incident()]) -> [finding()].
to_list(Incidents) ->
    lists:append([
        [Cause | [Finding#{caused_by => Id} || Finding <- Consequences]]
     || #{cause := #{id := Id} = Cause, consequences := Consequences} <- Incidents
    ]).

to_incident(Root, Rooted) ->
    Caused = [Finding || {Of, Finding} <- Rooted, Of =:= Root, Finding =/= Root],
    Consequences = barrel_p2p_finding:sort_by_level(Caused),
    Level = barrel_p2p_finding:highest_level([Root | Consequences]),
    #{cause => Root, consequences => Consequences, level => Level}.

find_root(#{id := Id} = Finding, Findings) ->
    Candidates = [Other || Cause <- causes(Id), Other <- Findings, map_get(id, Other) =:= Cause],
    case lists:search(fun(Cause) -> explains(Cause, Finding) end, Candidates) of
        {value, Cause} -> find_root(Cause, Findings);
        false -> Finding
    end.

%% The findings that can lead directly to a finding, the likeliest first. There must be no cycle.
causes(no_majority) -> [no_voters, members_unreachable | waits()];
causes(leader_no_quorum) -> [no_majority, members_unreachable | waits()];
causes(Id) when Id =:= leader_joining; Id =:= majority_at_risk -> [members_unreachable | waits()];
causes(leader_not_elected) -> [map_file | waits()];
causes(leader_left) -> [left, name_lost, token_revoked, token_expired];
causes(Id) when Id =:= reminders_stalled; Id =:= reminders_overdue ->
    [reminders_no_subscriber, ring_size_differs | waits()];
causes(queue_no_worker) -> waits();
causes(queue_behind) -> [queue_no_worker, queue_no_quorum];
causes(Id) when Id =:= queue_no_quorum; Id =:= restart_needs_absent -> [no_majority, members_unreachable];
causes(entities_failing) -> [entity_store_fails];
causes(children_failing) -> [entity_store_fails, members_unreachable];
causes(entity_store_fails) -> [raft_unavailable, raft_not_started, map_file, map_incomplete];
causes(Id) when Id =:= raft_unavailable; Id =:= raft_server_unhealthy -> [members_unreachable];
causes(raft_no_spare) -> [raft_server_unhealthy, raft_local_failed, members_unreachable];
causes(Id) when Id =:= too_few_members; Id =:= mesh_incomplete -> [members_unreachable, alone];
causes(start_awaits_majority) -> [data_not_migrated, older_nodes, port_taken, name_exists_twice, contact_refused];
causes(Id) when Id =:= work_waits; Id =:= connected_not_joined -> [older_nodes];
causes(work_refused) -> [token_revoked, token_expired, contact_refused];
causes(states_lost) -> [members_unreachable];
causes(alone) -> [older_nodes, contact_refused, contact_unreachable, dns_empty, dns_failed, split];
causes(contact_refused) ->
    [older_nodes, token_revoked, token_expired, token_refused, trust_store_unreadable, port_taken, name_exists_twice];
causes(token_refused) -> [port_taken];
causes(contact_unreachable) -> [endpoint_closed, members_unreachable, port_taken];
causes(Id) when Id =:= dns_failed; Id =:= dns_empty -> [members_unreachable];
causes(Id) when Id =:= neighbour_silent; Id =:= links_lost -> [unreachable, members_unreachable];
causes(members_unreachable) -> [endpoint_closed, token_revoked, token_expired, older_nodes];
causes(Id) when Id =:= unreachable; Id =:= address_dead -> [endpoint_closed];
causes(map_divergent) -> [map_incomplete, map_clock_ahead];
causes(map_future_entries) -> [own_clock_skew, clock_skew];
causes(own_clock_skew) -> [clock_not_followed];
causes(work_yielded) -> [map_file];
causes(map_file) -> [not_writable];
causes(endpoint_closed) -> [configuration_invalid, name_taken];
causes(_Id) -> [].

waits() ->
    [too_few_members, work_refused, work_awaits_renewal, start_awaits_majority, work_waits, older_nodes].

explains(#{id := members_unreachable} = Absence, Finding) ->
    is_due_to_absence(Finding, Absence);
explains(#{id := older_nodes, details := #{nodes := Older}}, Finding) ->
    is_due_to_older(Finding, Older);
%% With any other code, a node of this application has answered.
explains(#{id := port_taken}, #{id := token_refused, details := #{code := Code}}) ->
    lists:member(Code, [no_token, other_authority, other_cluster]);
explains(#{id := contact_refused}, #{id := start_awaits_majority, details := Details}) ->
    maps:get(subject, Details, other) =:= refusing;
explains(#{id := entity_store_fails}, #{what := What}) ->
    binary:match(What, [<<"load_failed">>, <<"save_failed">>]) =/= nomatch;
explains(#{id := map_file}, #{id := entity_store_fails, details := Store}) ->
    is_map_key(map, Store);
explains(#{details := #{map := Map}}, #{id := entity_store_fails, details := Store}) ->
    Store =:= #{map => Map};
explains(_OfRaft, #{id := entity_store_fails, details := Store}) ->
    Store =:= #{store => raft};
explains(#{details := OfCause}, #{details := Details}) ->
    Common = maps:intersect(OfCause, maps:with([group, queue, map], Details)),
    maps:with(maps:keys(Common), OfCause) =:= Common.

is_due_to_older(#{id := contact_refused, details := Details}, _Older) ->
    is_map_key(older_release, Details);
is_due_to_older(#{id := Id, details := #{nodes := Nodes}}, Older) when
    Id =:= members_unreachable; Id =:= connected_not_joined
->
    Nodes -- Older =:= [];
is_due_to_older(_Finding, _Older) ->
    true.

%% The findings about contacts are warnings only on a node that reaches no member at all.
is_due_to_absence(#{id := Id, level := warning}, _Absence) when
    Id =:= contact_unreachable; Id =:= dns_failed; Id =:= dns_empty
->
    true;
is_due_to_absence(#{id := contact_unreachable, details := #{contact := Contact}}, Absence) ->
    #{details := #{nodes := Nodes, addresses := Addresses}} = Absence,
    lists:member(Contact, Nodes ++ Addresses);
is_due_to_absence(#{id := Id}, _Absence) when Id =:= dns_failed; Id =:= dns_empty ->
    false;
%% only nodes that are no voters are away
is_due_to_absence(_Finding, #{level := notice}) ->
    false;
is_due_to_absence(#{id := raft_server_unhealthy, details := #{node := Node}}, #{details := Absent}) ->
    lists:member(Node, map_get(nodes, Absent));
is_due_to_absence(#{id := raft_unavailable, details := #{missing := Missing}}, #{details := Absent}) ->
    Missing =/= [] andalso Missing -- map_get(nodes, Absent) =:= [];
is_due_to_absence(#{id := states_lost, details := Details}, _Absence) ->
    maps:get(cause, Details, unknown) =:= node_gone;
%% a start can wait for other nodes, as a partition of entities does for the replicas of its map
is_due_to_absence(#{id := children_failing, details := Details}, _Absence) ->
    maps:get(only_timeouts, Details, false);
is_due_to_absence(_Finding, _Absence) ->
    true.
