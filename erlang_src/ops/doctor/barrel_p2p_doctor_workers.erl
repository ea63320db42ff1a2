%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about the workers of {@link barrel_p2p_queue}: one on which most jobs fail, and one
%%% without its quorum.
%%%
%%% The key decides where a job runs, so a node that cannot do the work fails all attempts of its jobs.
%%% Only a comparison with other nodes separates that from a fault of the jobs.
-module(barrel_p2p_doctor_workers).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, local_facts/0, findings/1]).

-export_type([facts/0]).

-type facts() :: [{barrel_p2p_reminder:queue(), [{node(), Counts :: map()}]}].

-define(MAX_QUEUES, 100).
%% Each request may open a channel.
-define(MAX_NODES, 50).
-define(REPLY_MS, 3000).
%% Fewer failed jobs say too little about their node.
-define(MIN_FAILED, 5).

%% @doc Reads the local workers, and asks the other nodes of each queue that has several failed jobs.
-spec facts() -> facts().
facts() ->
    Queues = barrel_p2p_reminder:queues(?MAX_QUEUES),
    Serving = lists:usort(lists:append([Nodes || #{nodes := Nodes} = Queue <- Queues, has_failures(Queue)])),
    Asked = lists:sublist(Serving -- [node()], ?MAX_NODES),
    Replies = barrel_p2p_remote:multicall(Asked, barrel_p2p_reminder_server, counts, [], ?REPLY_MS),
    Remote = [{Node, Pools} || {Node, {ok, #{pools := Pools}}} <- lists:zip(Asked, Replies)],
    [collect(Queue, Remote) || Queue <- Queues].

%% @doc Like {@link facts/0}, without other nodes.
-spec local_facts() -> facts().
local_facts() ->
    [collect(Queue, []) || Queue <- barrel_p2p_reminder:queues(?MAX_QUEUES)].

has_failures(#{retrying := Retrying, set_aside := SetAside}) ->
    Retrying + SetAside >= ?MIN_FAILED.

%% The results of a node stop counting when it has left the ring, or its failed jobs are gone.
collect(#{name := Name, nodes := Nodes, jobs := Local} = Queue, Remote) ->
    Select = fun({Node, Counts}) ->
        case lists:member(Node, Nodes) andalso has_failures(Queue) of
            true -> {Node, Counts};
            false -> {Node, maps:with([quorum], Counts)}
        end
    end,
    {Name, lists:map(Select, [{node(), Local} | [{Node, Counts} || {Node, #{Name := Counts}} <- Remote]])}.

%% @doc Evaluates the facts.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(Facts) ->
    lists:flatmap(fun evaluate_queue/1, Facts).

evaluate_queue({Queue, Workers}) ->
    Waiting = [no_quorum(Queue, Node) || {Node, #{quorum := missing}} <- Workers],
    case [Node || {Node, Counts} <- Workers, judge(Counts) =:= working] of
        [] ->
            Waiting;
        [Working | _] ->
            Failing = [Worker || {_, Counts} = Worker <- Workers, judge(Counts) =:= failing],
            Waiting ++ [node_failing(Queue, Worker, Working) || Worker <- Failing]
    end.

judge(#{recent := All, recent_failures := Failed}) when Failed >= ?MIN_FAILED, 2 * Failed > All -> failing;
judge(#{recent := All, recent_failures := Failed}) when 4 * Failed < All -> working;
judge(_Counts) -> unknown.

node_failing(Queue, {Node, #{recent := All, recent_failures := Failed}}, Working) ->
    Name = barrel_p2p_admin_text:short_term(Queue),
    What = io_lib:format("~b of the last ~b jobs of the queue ~ts have failed on ~ts, while they succeed on ~ts", [
        Failed, All, Name, barrel_p2p_text:value(Node), barrel_p2p_text:value(Working)
    ]),
    Remedy = [
        ["run barrel_p2p drain --node ", barrel_p2p_text:value(Node), ", so that other nodes take its jobs, "],
        ["and then barrel_p2p jobs retry ", barrel_p2p_admin_text:shell_word(Queue), " --set-aside; "],
        "barrel_p2p jobs shows the errors"
    ],
    Details = #{queue => Name, node => Node, failed => Failed, jobs => All},
    barrel_p2p_finding:new(queue_node_failing, warning, What, Remedy, Details).

no_quorum(Queue, Node) ->
    Name = barrel_p2p_admin_text:short_term(Queue),
    What = io_lib:format("the worker of the queue ~ts on ~ts begins no job, because it lacks its quorum", [
        Name, barrel_p2p_text:value(Node)
    ]),
    Remedy =
        "start or reconnect the missing nodes, which barrel_p2p members shows. If they are gone for good, "
        "follow the finding no_majority on that node, or lower a quorum that is a number",
    barrel_p2p_finding:new(queue_no_quorum, warning, What, Remedy, #{queue => Name, node => Node}).
