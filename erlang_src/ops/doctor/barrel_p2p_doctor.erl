%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Diagnoses a running node and suggests remedies.
%%%
%%% It repeats the start-up checks ({@link barrel_p2p_check}) and adds the findings of one module per subject
%%% ({@link subjects/0}). {@link facts/0} collects the data. {@link findings/1} evaluates it and is pure.
%%%
%%% To add a finding, extend the `barrel_p2p_doctor_*' module of its subject, or list a new one in {@link subjects/0}.
%%% Its `facts/0' reads the node, and its pure `findings/1' turns those facts into a list of
%%% `barrel_p2p_finding:new(Id, Level, What, Remedy, Details)', as `endpoint/1' below does. An `error' or a `warning'
%%% makes the command `doctor' fail, and a `notice' does not. If another finding can cause it, add that
%%% to {@link barrel_p2p_doctor_causes}.
%%%
%%% The live page and the metrics have findings too. A subject that asks other nodes must also have `local_facts/0'.
%%% Format each term of the application with {@link barrel_p2p_redact}, in `findings/1', which the page runs with and
%%% without details. Then add the id to {@link barrel_p2p_page_findings}.
-module(barrel_p2p_doctor).

%% API
-export([facts/0, local_facts/0, try_local_facts/0, findings/1, incidents/1, local_incidents/0, subjects/0]).
%% Internal, exported for tests
-export([collect/2]).

-export_type([facts/0]).

-type facts() :: #{
    check := barrel_p2p_check:facts(),
    endpoint := open | closed,
    %% the facts of each subject; `late' if they did not come in time
    subjects := [{module(), Facts :: term()} | {late, module()}]
}.

%% A call can wait for a busy channel before its timeout begins. The tool waits longer than this.
-define(SUBJECTS_MS, 25000).

%% @doc The modules that examine one subject each, in the order of their findings.
-spec subjects() -> [module()].
subjects() ->
    [
        barrel_p2p_doctor_port,
        barrel_p2p_doctor_namesake,
        barrel_p2p_doctor_token,
        barrel_p2p_doctor_cluster,
        barrel_p2p_doctor_older,
        barrel_p2p_unused_data,
        barrel_p2p_doctor_settings,
        barrel_p2p_doctor_machine,
        barrel_p2p_doctor_clock,
        barrel_p2p_doctor_members,
        barrel_p2p_doctor_voters,
        barrel_p2p_doctor_joining,
        barrel_p2p_doctor_links,
        barrel_p2p_doctor_paths,
        barrel_p2p_doctor_path_faults,
        barrel_p2p_doctor_allow,
        barrel_p2p_doctor_files,
        barrel_p2p_doctor_drain,
        barrel_p2p_doctor_migration,
        barrel_p2p_doctor_map_file,
        barrel_p2p_doctor_maps,
        barrel_p2p_doctor_map_limits,
        barrel_p2p_doctor_map_returns,
        barrel_p2p_doctor_terms,
        barrel_p2p_doctor_names,
        barrel_p2p_doctor_groups,
        barrel_p2p_doctor_refusals,
        barrel_p2p_doctor_leaders,
        barrel_p2p_doctor_placement,
        barrel_p2p_doctor_raft,
        barrel_p2p_doctor_entities,
        barrel_p2p_doctor_reminders,
        barrel_p2p_doctor_workers,
        barrel_p2p_doctor_queues,
        barrel_p2p_doctor_neighbours,
        barrel_p2p_doctor_mesh,
        barrel_p2p_doctor_usage,
        barrel_p2p_doctor_trust
    ].

%% @doc Collects the data. Takes a few seconds if addresses or neighbours do not answer, and up to 25 s during an
%% election or with a busy channel.
-spec facts() -> facts().
facts() ->
    add_node_facts(collect(subjects(), ?SUBJECTS_MS)).

%% @doc Like {@link facts/0}, but suits polling: it sends nothing to other nodes, and rewrites no file.
-spec local_facts() -> facts().
local_facts() ->
    Skipped = [barrel_p2p_doctor_neighbours, barrel_p2p_doctor_files],
    Readers = [{Subject, local_reader(Subject)} || Subject <- subjects() -- Skipped],
    add_node_facts(run_readers(Readers, ?SUBJECTS_MS)).

local_reader(Subject) ->
    case lists:member({local_facts, 0}, Subject:module_info(exports)) of
        true -> local_facts;
        false -> facts
    end.

add_node_facts(Subjects) ->
    #{
        check => barrel_p2p_check:facts(),
        endpoint =>
            case barrel_p2p_endpoint:info() of
                #{} -> open;
                {error, closed} -> closed
            end,
        subjects => Subjects
    }.

%% @private Reads all subjects at the same time.
-spec collect([module()], Ms :: non_neg_integer()) -> [{module(), Facts :: term()} | {late, module()}].
collect(Subjects, Ms) ->
    run_readers([{Subject, facts} || Subject <- Subjects], Ms).

run_readers(Readers, Ms) ->
    Deadline = barrel_p2p_time:deadline(Ms),
    Requests = [{Subject, erpc:send_request(node(), Subject, Read, [])} || {Subject, Read} <- Readers],
    [
        try
            {Subject, erpc:receive_response(Request, barrel_p2p_time:time_left(Deadline))}
        catch
            error:{erpc, timeout} -> {late, Subject}
        end
     || {Subject, Request} <- Requests
    ].

%% @doc Returns all findings, in the order of {@link incidents/1}.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(Facts) ->
    barrel_p2p_doctor_causes:to_list(incidents(Facts)).

%% @doc Returns each cause with its consequences, the most severe first. Each finding has its `subject'.
-spec incidents(facts() | failed) -> [barrel_p2p_doctor_causes:incident()].
incidents(failed) ->
    Remedy = "run barrel_p2p doctor for the cause",
    Failure = barrel_p2p_finding:new(checks_failed, warning, "this node could not be checked", Remedy, #{}),
    barrel_p2p_doctor_causes:fold([Failure#{subject => node}]);
incidents(#{check := Check, subjects := Subjects} = Facts) ->
    Late = late([Subject || {late, Subject} <- Subjects]),
    OfNode = barrel_p2p_check:findings(Check) ++ carrier(Facts) ++ endpoint(Facts) ++ Late,
    OfSubjects = [
        Finding#{subject => name(Subject)}
     || {Subject, Found} <- Subjects, Subject =/= late, Finding <- Subject:findings(Found)
    ],
    barrel_p2p_doctor_causes:fold([Finding#{subject => node} || Finding <- OfNode] ++ OfSubjects).

%% @doc Returns the incidents of {@link local_facts/0}.
-spec local_incidents() -> [barrel_p2p_doctor_causes:incident()].
local_incidents() ->
    incidents(try_local_facts()).

%% @doc A check fails if a process that it calls is overloaded or restarts, and that is a finding too.
-spec try_local_facts() -> facts() | failed.
try_local_facts() ->
    try
        local_facts()
    catch
        _:_ -> failed
    end.

name(Subject) ->
    case atom_to_list(Subject) of
        "barrel_p2p_doctor_" ++ Name -> list_to_atom(Name);
        "barrel_p2p_" ++ Name -> list_to_atom(Name)
    end.

late([]) ->
    [];
late(Subjects) ->
    Names = [string:replace(atom_to_list(Subject), "barrel_p2p_doctor_", "") || Subject <- Subjects],
    [
        barrel_p2p_finding:new(
            checks_late,
            warning,
            ["these checks did not end in time: ", lists:join(", ", Names)],
            "see whether a channel is saturated or this node is overloaded, and run doctor again",
            #{subjects => Subjects}
        )
    ].

%% Configurations that the start-up check accepts as intentional.
carrier(#{check := #{alive := true, carrier_active := false, proto_dist := {ok, _}}}) ->
    [
        barrel_p2p_finding:new(
            other_carrier,
            warning,
            "distribution does not run over this library: messages between nodes are not protected by it",
            "start the node with the flags of priv/barrel_p2p_drop_in.args, unless you want this",
            #{}
        )
    ];
carrier(#{check := #{alive := false}}) ->
    [
        barrel_p2p_finding:new(
            not_distributed,
            warning,
            "this node has no name, so it is in no cluster",
            "start it with -name or -sname and the flags of priv/barrel_p2p_drop_in.args",
            #{}
        )
    ];
carrier(_) ->
    [].

endpoint(#{check := #{carrier_active := true}, endpoint := closed}) ->
    [
        barrel_p2p_finding:new(
            endpoint_closed,
            error,
            "this node has no UDP port open, so it can neither make nor accept connections",
            "the log says why, and the node keeps trying; if another program uses listen_port, stop that program",
            #{}
        )
    ];
endpoint(_) ->
    [].
