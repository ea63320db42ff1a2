%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The table of commands of the command-line tool.
%%%
%%% To add a command, add a row here and a function to the `barrel_p2p_admin_*' module of its subject. The
%%% function runs on the node and returns an {@type answer()} with plain data. {@link barrel_p2p_node_state} reads
%%% members, links, groups, maps and leaders for it. docs/reference/cli.md describes each command. If the subject
%%% can be in a state that needs an operator, also add a finding, as {@link barrel_p2p_doctor} describes.
%%%
%%% {@link barrel_p2p_cli_help} needs a group and an example for each command.
%%% {@link barrel_p2p_cli} uses the same table for argument checks and column order. This module is part of
%%% the escript, which calls only {@link table/0}.
-module(barrel_p2p_admin_commands).

%% API
-export([table/0, run/3]).

-export_type([command/0, argument/0, option/0, shape/0, answer/0, rows/0]).

%% `tool' in place of the function: {@link barrel_p2p_cli_token} runs the command, without a node.
-type command() ::
    {Name :: string(), [argument() | {optional, argument()} | option() | {required, option()}], shape(), function() | tool, Help :: string()}.
%% `{flag, dry_run}' is `--dry-run', and `{number, days}' is `--days N'. The options that were given are passed
%% to the command as a map in an extra last argument. A `time' is passed in seconds, and `contacts' may be repeated.
-type option() :: {flag | number | time | contacts | dir | file | name | pattern | text, Key :: atom()}.
%% How the tool parses an argument, see barrel_p2p_cli:argument/2.
-type argument() ::
    node | name | endpoint | key | module | function | arguments | dir | id | statement
    | group | entities | file | queue | job.
%% How the tool prints a result: a map or list of maps with these keys first, a binary verbatim, any term,
%% or a special format. `table' is a map with a list of rows under `Key', which is printed before the other keys.
%% `sections' is a list of maps, each of which is printed with its `Tables' last.
%% The `notes' of a map are printed on standard error.
-type shape() ::
    [atom()]
    | {table, Key :: atom(), Columns :: [atom()]}
    | {sections, Keys :: [atom()], Tables :: [{Key :: atom(), Columns :: [atom()]}]}
    | text | term | findings | shell.
-type answer() ::
    {ok, Data :: term()}
    %% the command ran, and the result is negative
    | {failed, Data :: term()}
    | {error, unicode:chardata()}
    %% a possibly long list of maps, produced in parts
    | {rows, rows()}
    %% work that may outlast the timeout; the tool waits as long as the node reports that it works
    | {slow, fun(() -> answer())}
    %% the command's process has subscribed to events, which are now forwarded to the tool
    | events.

%% Returns the next rows and a continuation.
-type rows() :: fun(() -> {[map(), ...], rows()} | done).

%% @doc Returns all commands: name, arguments, result format, function and help text.
-spec table() -> [command(), ...].
table() ->
    [
        {"status", [], [node, version, otp, os_pid, uptime_s, carrier, listens_at, fingerprint, trust],
            fun barrel_p2p_admin_state:status/2,
            "a summary of this node"},
        {"members", [],
            [node, status, neighbour, link, channel, rtt_us, path, relay, address, tags, channel_state, voter],
            fun barrel_p2p_admin_state:members/2,
            "the members of the cluster, their tags, links and channels, and which of them vote"},
        {"views", [], [active, passive],
            fun barrel_p2p_admin_state:views/2,
            "the active view (neighbours) and the passive view"},
        {"services", [{optional, name}], [name, node, pid, meta],
            fun barrel_p2p_admin_state:services/2,
            "services of the cluster, or those called NAME"},
        {"groups", [{optional, name}], [scope, group, members, local, nodes],
            fun barrel_p2p_admin_state:groups/2,
            "process groups, the largest first, or those called NAME"},
        {"leaders", [{optional, name}], [name, leader, fence, quorum, candidates],
            fun barrel_p2p_admin_state:leaders/2,
            "names that have candidates, and their leaders; or those called NAME"},
        {"rings", [], [name, partitions, nodes, held, failing],
            fun barrel_p2p_admin_rings:rings/2,
            "the rings of the cluster, and the partitions of this node"},
        {"entities", [],
            [
                name, store, running, idle, queued, failing, starts, failures, failed_casts, refusals,
                kept, wakes, late_ms
            ],
            fun barrel_p2p_admin_entities:entities/2,
            "the entities of this node, with their counts and failures"},
        {"losses", [], [entities, key, time, state],
            fun barrel_p2p_admin_entities:losses/2,
            "the keys of entities that have lost updates, and their other states"},
        {"failing", [], [child, failures, reason],
            fun barrel_p2p_admin_rings:failing/2,
            "singletons, partitions and entities that keep failing on this node"},
        {"reminders", [{number, limit}, {flag, set_aside}],
            {table, next, [key, time, owner, payload, queue, repeat, attempts]},
            fun barrel_p2p_admin_reminders:reminders/2,
            "the next N reminders of the cluster (default 20), and their total"},
        {"queues", [],
            [name, stored, failed, nodes, workers, unacknowledged, retrying, set_aside, attempts,
                running, done, failures],
            fun barrel_p2p_admin_reminders:queues/2,
            "the queues, with the workers and the jobs of this node"},
        {"jobs", [{name, queue}, {name, state}, {number, limit}],
            {table, jobs, [queue, id, key, state, time, node, attempts, last_error]},
            fun barrel_p2p_admin_jobs:list/2,
            "the first N jobs (default 20): scheduled, due, running, retrying or set_aside"},
        {"jobs schedules", [], [queue, key, schedule, timezone, last, next],
            fun barrel_p2p_admin_jobs:schedules/2,
            "the cron schedules of this node, with their last and next times"},
        {"jobs retry", [queue, {optional, job}, {flag, set_aside}], [retried],
            fun barrel_p2p_admin_jobs:retry/2,
            "run a failed job again now, or all that are set aside; JOB is its id or key"},
        {"jobs cancel", [queue, {optional, job}, {flag, set_aside}], [cancelled],
            fun barrel_p2p_admin_jobs:cancel/2,
            "remove a job, or all that are set aside"},
        {"maps", [], [name, entries, persist, removals],
            fun barrel_p2p_admin_state:maps/2,
            "the replicated maps of this node"},
        {"streams", [{optional, node}], [tag, node, owner, opened_here, sent_bytes, received_bytes, queued, waiting],
            fun barrel_p2p_admin_state:streams/2,
            "open streams of applications, or those to NODE"},
        {"ping", [node], [node, rtt_us, path, relay],
            fun barrel_p2p_admin_nodes:ping/2,
            "connect to a node and measure the round trip"},
        {"reachability", [{optional, node}], [address, from, rtt_us, error],
            fun barrel_p2p_admin_nodes:reachability/2,
            "whether UDP reaches NODE (default: this node) from here and from neighbours"},
        {"install", [{flag, dry_run}], text, tool,
            "make the release of the project in this directory use barrel_p2p"},
        {"authority init", [dir, {file, cookie_file}], [authority], tool,
            "create the key that signs tokens; keep DIR off the cluster"},
        {"token create", [{required, {dir, authority}}, {contacts, contact}, {pattern, name},
                {time, ttl}, {flag, client}, {text, label}, {name, cluster}],
            text, tool,
            "print a new token, for BARREL_P2P_TOKEN"},
        {"token show", [],
            [id, label, name, client, created, expires, state, authority, contacts, revocations, cluster], tool,
            "the id and limits of the token on standard input"},
        {"token list", [{dir, authority}], [id, state, expires, name, label, members, last_client, client_address],
            fun barrel_p2p_admin_token:token_list/2,
            "the tokens that members and clients use, or all that an authority has made"},
        {"token revoke", [id, {required, {dir, authority}}, {file, token_file}, {flag, yes}],
            [id, statement, 'BARREL_P2P_REVOKED', removed, confirmed, unconfirmed, stored], tool,
            "shut out all holders of a token; on a terminal it asks if members use it"},
        {"revoke", [statement, {flag, yes}], [ids, removed, confirmed, unconfirmed, stored],
            fun barrel_p2p_admin_token:revoke/2,
            "give the cluster a statement that token revoke has printed"},
        {"trust list", [], [node, fingerprint, added, last_seen, origin, written],
            fun barrel_p2p_admin_trust:trust_list/2,
            "the keys that are pinned or placed"},
        {"trust add", [node, key, {flag, fingerprint}], [node, fingerprint],
            fun barrel_p2p_admin_trust:trust_add/2,
            "place the key of a node: a file (node.pub), hex or base64"},
        {"trust accept", [node, key, {flag, all}, {flag, fingerprint}], [node, fingerprint, accepted, refused, no_answer],
            fun barrel_p2p_admin_trust:trust_accept/2,
            "like trust add; with --all on every member of the cluster"},
        {"trust remove", [node], [node],
            fun barrel_p2p_admin_trust:trust_remove/2,
            "forget the key of a node"},
        {"trust prune", [{number, days}, {flag, dry_run}], [node, last_seen, removed],
            fun barrel_p2p_admin_trust:trust_prune/2,
            "remove the pinned keys of nodes not seen for N days (default 30)"},
        {"identity show", [], [node, fingerprint, key, key_file, key_dir, cert_dir],
            fun barrel_p2p_admin_trust:identity_show/2,
            "the key of this node"},
        {"identity rotate", [], [node, fingerprint, backup_dir],
            fun barrel_p2p_admin_trust:identity_rotate/2,
            "give this node a new key, signed with the old one"},
        {"metrics", [], text,
            fun barrel_p2p_admin_state:metrics/2,
            "metrics in the Prometheus text format"},
        {"join", [node, {optional, endpoint}], [joined],
            fun barrel_p2p_admin_cluster:join/2,
            "join the cluster of a node, or of the member at tcp:HOST:PORT"},
        {"migrate", [node], [node, local, remote],
            fun barrel_p2p_admin_nodes:migrate/2,
            "move this node's end of the link to NODE to another port"},
        {"leave", [], [left],
            fun barrel_p2p_admin_cluster:leave/2,
            "leave the cluster; the node keeps running"},
        {"forget", [{optional, node}, {flag, unreachable}, {flag, force}], [forgotten, pinned],
            fun barrel_p2p_admin_cluster:forget/2,
            "forget one or all unreachable members, on all nodes"},
        {"force-start", [], [started, without],
            fun barrel_p2p_admin_cluster:force_start/2,
            "begin work without the nodes that this one waits for, and without their data"},
        {"ready", [], [ready, reasons],
            fun barrel_p2p_admin_cluster:ready/2,
            "whether a load balancer should send work to this node"},
        {"drain", [{flag, discard_state}], [open, node, process, detail],
            fun barrel_p2p_admin_cluster:drain/2,
            "before a stop: refuse new work, wait for open work, list what is left"},
        {"undrain", [], [ready, reasons],
            fun barrel_p2p_admin_cluster:undrain/2,
            "end draining"},
        {"raft", [],
            {sections, [group, status, cause, remedy, spare, bytes, listed, rivals, local], [
                {servers, [node, role, health, draining, disk, cause]}, {states, [entities, keys]}
            ]},
            fun barrel_p2p_admin_raft:show/2,
            "the Raft groups of this node, with their servers and stored states"},
        {"raft add", [group, node], [group, added],
            fun barrel_p2p_admin_raft:add/2,
            "make a client of a Raft group a server, and wait until it votes"},
        {"raft remove", [group, node], [group, removed],
            fun barrel_p2p_admin_raft:remove/2,
            "make a server a client, also one that is down"},
        {"raft backup", [group, file], [group, node, file, keys],
            fun barrel_p2p_admin_raft:backup/2,
            "on a server: write all states to a new file on its machine"},
        {"raft restore", [group, file, {flag, force}], [group, node, file, keys],
            fun barrel_p2p_admin_raft:restore/2,
            "replace all states with those of a backup; later updates are lost"},
        {"raft recover", [group, {flag, force}], [group, node, keys],
            fun barrel_p2p_admin_raft:recover/2,
            "make this server the only one, when the majority is lost for good"},
        {"raft drop", [group, entities, {flag, force}], [group, dropped, keys],
            fun barrel_p2p_admin_raft:drop/2,
            "delete the states of entities that no member runs any more"},
        {"rpc", [node, module, function, {optional, arguments}], term,
            fun barrel_p2p_admin_nodes:rpc/2,
            "call a function on NODE; ARGUMENTS is an Erlang list: '[1, two]'"},
        {"remsh", [node], shell,
            fun barrel_p2p_admin_nodes:remsh/2,
            "open a shell on a node; exit with Ctrl-G and q"},
        {"doctor", [{flag, details}], findings,
            fun barrel_p2p_admin_state:doctor/2,
            "what is wrong with this node, and what to do about it"},
        {"monitor", [], [time, event, node, service, reason],
            fun barrel_p2p_admin_events:monitor/2,
            "print events as they happen, until Ctrl-C"}
    ].

%% @doc Runs a command. `Timeout' limits waits for other nodes, in milliseconds.
%%
%% A listing shows the data of users, which the owner of the node has asked for. Findings and metrics
%% do not, because they end up in tickets and monitoring.
-spec run(Name :: string(), [term()], Timeout :: pos_integer()) -> answer().
run(Name, Arguments, Timeout) when Name =:= "doctor", Arguments =/= [#{details => true}]; Name =:= "metrics" ->
    dispatch(Name, Arguments, Timeout);
run(Name, Arguments, Timeout) ->
    case barrel_p2p_redact:with_details(fun() -> dispatch(Name, Arguments, Timeout) end) of
        {slow, Work} -> {slow, fun() -> barrel_p2p_redact:with_details(Work) end};
        Answer -> Answer
    end.

dispatch(Name, Arguments, Timeout) ->
    case lists:keyfind(Name, 1, table()) of
        {Name, [Type | _], _, Run, _} when Type =:= node orelse Type =:= {optional, node}, is_binary(hd(Arguments)) ->
            case barrel_p2p_admin_text:full_name(hd(Arguments)) of
                {ok, Node} -> Run([Node | tl(Arguments)], Timeout);
                {error, _} = Error -> Error
            end;
        {Name, _, _, Run, _} when Run =/= tool ->
            Run(Arguments, Timeout);
        _ ->
            {error, ["this node has no command ", Name]}
    end.
