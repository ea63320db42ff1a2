%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Admin commands for membership, readiness and draining. Runs in the command's process.
-module(barrel_p2p_admin_cluster).

%% Commands
-export([join/2, leave/2, forget/2, force_start/2, ready/2, drain/2, undrain/2]).

-spec join([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
join([<<"tcp:", _/binary>> = Text | Others], Timeout) ->
    case {barrel_p2p_config_types:check(optional_tcp, Text), Others} of
        {{ok, Contact}, []} -> join(Text, Contact, Contact, Timeout);
        _ -> {error, "a contact over TCP is one argument: tcp:HOST:PORT"}
    end;
join([Name], Timeout) ->
    Node = barrel_p2p_admin_text:node_of(Name),
    join(Name, Node, Node, Timeout);
join([Name, Endpoint], Timeout) ->
    Node = barrel_p2p_admin_text:node_of(Name),
    join(Name, Node, {Node, Endpoint}, Timeout).

join(Text, Node, Contact, Timeout) ->
    case barrel_p2p:join(Contact, #{await => Timeout}) of
        ok when is_atom(Node) ->
            {ok, #{joined => Node}};
        ok ->
            {ok, #{joined => Text}};
        {error, Reason} ->
            {Cause, Remedy} = barrel_p2p_join:explain(Node, Reason),
            %% sanitized, because the cause may quote data from the peer
            {error, [Text, " was not joined: ", barrel_p2p_text:line(Cause), "; ", barrel_p2p_text:line(Remedy)]}
    end.

-spec leave([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
leave([], _) ->
    case barrel_p2p:leave() of
        ok -> {ok, #{left => node()}};
        {error, Reason} -> {error, io_lib:format("the node did not leave: ~0tp", [Reason])}
    end.

%% A pin is a local file that an operator may have placed, so it is reported but not removed.
-spec forget([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
forget([#{unreachable := true, force := _}], _) ->
    forget_unreachable(force);
forget([#{unreachable := true}], _) ->
    forget_unreachable(majority);
forget([Name], _) when not is_map(Name) ->
    Node = barrel_p2p_admin_text:node_of(Name),
    case barrel_p2p:forget(Node) of
        ok -> {ok, forgotten_row(Node)};
        {error, Reason} -> {error, explain_forget(Name, Reason)}
    end;
forget(_Arguments, _) ->
    {error, "give either NODE, or --unreachable with or without --force"}.

forget_unreachable(Authority) ->
    case barrel_p2p_forget:forget_unreachable(Authority) of
        {ok, Nodes} ->
            {ok, lists:map(fun forgotten_row/1, Nodes)};
        {no_majority, Nodes} ->
            {error, [
                "this node reaches no majority, so the others may still run and lead: ",
                lists:join(", ", lists:map(fun erlang:atom_to_binary/1, Nodes)),
                ". Make sure that they have stopped for good, then add --force"
            ]};
        {error, Reason, Node, []} ->
            {error, explain_forget(atom_to_binary(Node), Reason)};
        {error, Reason, Node, Forgotten} ->
            Others = io_lib:format("; ~b others were forgotten", [length(Forgotten)]),
            {error, [explain_forget(atom_to_binary(Node), Reason), Others]}
    end.

forgotten_row(Node) ->
    case barrel_p2p_dist_keys:lookup_pin(Node) of
        {pinned, Key} -> #{forgotten => Node, pinned => barrel_p2p_admin_text:fingerprint(Key)};
        not_pinned -> #{forgotten => Node, pinned => undefined}
    end.

explain_forget(Name, up) -> [Name, " can be reached: stop it first, or run leave there"];
explain_forget(Name, not_found) -> explain_unknown(Name, barrel_p2p_lifecycle:majority_wait());
explain_forget(Name, Reason) -> io_lib:format("~ts was not forgotten: ~0tp", [Name, Reason]).

explain_unknown(Name, none) ->
    [Name, " is not a member: the command members lists them"];
explain_unknown(Name, Wait) ->
    {What, Remedy} = barrel_p2p_majority_text:explain(Wait),
    [Name, " cannot be forgotten before this node has begun its work: ", What, ". Remedy: ", Remedy].

-spec force_start([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
force_start([], Timeout) ->
    case barrel_p2p_majority:force() of
        {ok, Without} -> await_start(Without, barrel_p2p_time:deadline(Timeout));
        {error, not_waiting} -> accept_partial(barrel_p2p_map_unfetched:partial());
        {error, busy} -> {error, "this node is still reading its disk; try again"}
    end.

accept_partial([]) ->
    {error, "this node does not wait for a majority; doctor says what else it waits for"};
accept_partial(Maps) ->
    lists:foreach(fun barrel_p2p_map_first_sync:tolerate_silence/1, Maps),
    lists:foreach(fun(Map) -> barrel_p2p_map_limits:report(Map, source_lost) end, Maps),
    {_, Absent} = barrel_p2p_voters:absent(),
    {ok, #{started => node(), without => Absent, partial_maps => Maps}}.

await_start(Without, Deadline) ->
    ok = barrel_p2p_majority:await(Deadline),
    case barrel_p2p_lifecycle:majority_wait() of
        none ->
            {ok, #{started => node(), without => Without}};
        Wait ->
            {What, _Remedy} = barrel_p2p_majority_text:explain(Wait),
            {error, ["this node will start when it has what it can reach: ", What]}
    end.

-spec ready([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
ready([], _) ->
    case barrel_p2p:ready() of
        ok -> {ok, #{ready => true}};
        {error, Reasons} -> {failed, #{ready => false, reasons => [barrel_p2p_ready:format_reason(R) || R <- Reasons]}}
    end.

-spec drain([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
drain([], Timeout) ->
    drain([#{}], Timeout);
drain([Options], Timeout) ->
    case barrel_p2p:drain(Options#{timeout => Timeout}) of
        {ok, Open} ->
            LastCopies = [local_row(last_copy, Map) || Map <- maps:get(last_copies, Open, [])],
            LastStates = [state_row(last_state, Child) || Child <- maps:get(last_states, Open, [])],
            LostStates = [state_row(lost_state, Loss) || Loss <- maps:get(lost_states, Open, [])],
            Groups = lists:map(fun raft_row/1, maps:get(raft, Open, [])),
            case open_rows(Open) ++ quorum_rows(Open) ++ Groups ++ LostStates of
                [] -> {ok, LastCopies ++ LastStates};
                Rows -> {failed, Rows ++ LastCopies ++ LastStates}
            end;
        {error, cancelled} ->
            {error, "undrain was called meanwhile: the node is no longer draining"};
        {error, not_started} ->
            {error, "the application barrel_p2p is stopping"}
    end.

open_rows(#{calls := Calls, streams := Streams} = Open) ->
    [#{open => call, node => node(Caller), process => Process, detail => Caller} || #{caller := Caller, process := Process} <- Calls] ++
        [#{open => stream, node => Node, process => Owner, detail => Tag} || #{node := Node, owner := Owner, tag := Tag} <- Streams] ++
        [
            #{open => handover, node => To, process => Step, detail => barrel_p2p_child_slots:describe(Set, Index)}
         || #{set := Set, index := Index, step := Step, to := To} <- maps:get(handovers, Open, [])
        ] ++
        [local_row(reminders, Unread) || #{reminders := Unread} <- [Open]] ++
        [local_row(map, Map) || Map <- maps:get(maps, Open, [])].

quorum_rows(#{quorum := [Node]}) when Node =:= node() ->
    Text = <<"this node is still a voter, because the change of the voters has not ended; drain again. "
        "If this row stays, run barrel_p2p doctor on the nodes that stay, which may still be starting">>,
    [local_row(quorum, Text)];
quorum_rows(#{quorum := Missing}) ->
    Text = [
        "the nodes that stay would have no majority; start ",
        lists:join(", ", lists:map(fun erlang:atom_to_list/1, Missing)),
        " first. For a member that is gone for good, start a new node and run barrel_p2p forget on a "
        "node that stays"
    ],
    [local_row(quorum, unicode:characters_to_binary(Text))];
quorum_rows(#{}) ->
    [].

raft_row({Group, Reason}) ->
    Text = [barrel_p2p_text:term(Group), ": ", barrel_p2p_raft:format_error(Reason)],
    Row = local_row(raft, unicode:characters_to_binary(Text)),
    Row#{group => Group}.

state_row(Kind, #{set := Set, index := Index} = Child) ->
    Row = local_row(Kind, barrel_p2p_child_slots:describe(Set, Index)),
    Row#{process := maps:get(cause, Child, undefined)}.

local_row(Kind, Detail) ->
    #{open => Kind, node => node(), process => undefined, detail => Detail}.

-spec undrain([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
undrain([], Timeout) ->
    ok = barrel_p2p:undrain(),
    ready([], Timeout).
