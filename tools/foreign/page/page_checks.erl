%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The checks of tools/foreign/page.sh. They run in order, on four nodes and one browser tab.
-module(page_checks).

-include_lib("stdlib/include/assert.hrl").

%% API
-export([main/1]).
%% Internal, runs on the nodes
-export([start_service/1, join_group/1, start_entities/1, refuse_job/3, init/2, handle_call/3]).

-import(page_browser, [await/2, command/3, evaluate/2]).

%% The network namespace has no other listener.
-define(PORT, 9101).
%% Of a name, the page shows only the atoms.
-define(HOSTILE, ['<script>window.injected=1</script>', '<img src=x onerror=window.injected=1>']).
-define(ENV, [
    {probe_period_ms, 1000}, {suspect_timeout_ms, 1000}, {keep_alive_ms, 500}, {idle_timeout_ms, 3000},
    {dist_gc_sweep_period_ms, 1000}, {dist_gc_min_age_ms, 3000}
]).
-define(PAGE_ENV, [{metrics_port, ?PORT}, {metrics_ip, any}, {live_page, true}]).

%% @doc Appends one line per check to the file of results, and halts. `Address' is a local address outside loopback.
-spec main([string()]) -> no_return().
main([Program, Address, Results]) ->
    {ok, Cluster} = barrel_p2p_test_cluster:start(4, #{env => ?ENV, join => false}),
    [First | Others] = Nodes = barrel_p2p_test_cluster:nodes(Cluster),
    Context = #{cluster => Cluster, nodes => Nodes, address => Address, browser => page_browser:open(Program)},
    ok = call(Context, First, application, stop, [barrel_p2p]),
    ok = call(Context, First, application, set_env, [[{barrel_p2p, ?PAGE_ENV}]]),
    start_application(Context, First),
    [ok = call(Context, Node, barrel_p2p, join, [First]) || Node <- Others],
    Checks = [
        {"the graph shows all members, with round-trip times", fun shows_members/1},
        {"a healthy node is ready, and has no finding", fun shows_health/1},
        {"looking opens no channel, and an idle one closes", fun shows_channels/1},
        {"services, groups, maps, leaders, entities and throughput appear", fun shows_contents/1},
        {"names that look like HTML stay text", fun keeps_text/1},
        {"a failing key is on the first screen, with a link to its table", fun shows_finding/1},
        {"a channel falls asleep while the page shows it", fun shows_sleeping_channel/1},
        {"a failing job has its attempts and a command, but no key or error", fun shows_failing_job/1},
        {"the link of a paused node shows its silence", fun shows_silence/1},
        {"a killed node stays in the graph, also for a new viewer", fun keeps_killed_node/1},
        {"the voters appear once a majority is in use", fun shows_voters/1},
        {"nothing is wider than a window of 380 pixels", fun fits_narrow_window/1},
        {"the browser loads nothing else, and refuses to parse strings as HTML", fun enforces_policy/1},
        {"a client outside loopback gets the metrics, but not the page", fun refuses_other_addresses/1},
        {"a draining node is not ready, and says why", fun shows_unready/1},
        {"the page reports a stopped application, and resumes after its start", fun reconnects/1}
    ],
    [run_check(Name, Check, Context, Results) || {Name, Check} <- Checks],
    ok = barrel_p2p_test_cluster:stop(Cluster),
    halt(0).

run_check(Name, Check, Context, Results) ->
    {Verdict, Details} =
        try Check(Context) of
            _ -> {"passed", ""}
        catch
            Class:Reason:Stack -> {"FAILED", io_lib:format("    ~tp~n", [{Class, Reason, Stack}])}
        end,
    Line = [Verdict, ": page: ", Name, "\n"],
    ok = file:write_file(Results, Line, [append]),
    io:put_chars([Line, Details]).

%%%===================================================================
%%% Checks
%%%===================================================================

shows_members(#{browser := Browser, nodes := Nodes}) ->
    open_page(Browser, ?PORT),
    [await(Browser, in_graph(Node)) || Node <- Nodes],
    await(Browser, "document.querySelectorAll('#graph .node.neighbour').length === 3"),
    await(Browser, "[...document.querySelectorAll('#graph .rtt')].filter(e => /^[0-9.]+ .?s$/.test(e.textContent)).length === 3").

shows_health(#{browser := Browser}) ->
    await(Browser, has_text(summary, "no findings")),
    Unused = "[services, groups, maps, entities, raft, queues].every(section => section.hidden)",
    ?assertEqual(<<"true">>, evaluate(Browser, Unused)),
    ?assertEqual(<<"good,Ready">>, evaluate(Browser, "[health.className, readiness.textContent]")).

shows_finding(#{browser := Browser, nodes := [First | _]} = Context) ->
    ok = call(Context, First, logger, set_primary_config, [level, none]),
    Request = [carts, confidential, crash, 30000],
    [?assertExit(_, call(Context, First, barrel_p2p_entity, call, Request)) || _ <- [1, 2, 3]],
    await(Browser, has_text(findings, "keep failing")),
    await(Browser, has_text(readiness, "Needs attention")),
    ?assertEqual(<<"warning,true">>, evaluate(Browser, ["[health.className, ", in_window("#findings a"), "]"])),
    ?assertEqual(<<"false">>, evaluate(Browser, "document.body.textContent.includes('confidential')")),
    evaluate(Browser, "document.querySelector('#findings a').click()"),
    await(Browser, in_window("#entities:target")).

shows_unready(#{browser := Browser, nodes := [First | _]} = Context) ->
    _ = call(Context, First, barrel_p2p, drain, [#{timeout => 1000}]),
    await(Browser, [has_text(readiness, "Not ready"), " && ", has_text(findings, "the node is draining")]),
    await(Browser, "document.querySelector('#findings .notice')?.offsetHeight === 0"),
    evaluate(Browser, "notices.click()"),
    await(Browser, "document.querySelector('#findings .notice').offsetHeight > 0").

shows_contents(#{browser := Browser, nodes := [First, Second, _, Last]} = Context) ->
    await(Browser, "voters.hidden"),
    ok = call(Context, Last, ?MODULE, start_service, [greeter]),
    [ok = call(Context, Node, ?MODULE, join_group, [lobby]) || Node <- [First, Second]],
    {ok, _} = call(Context, First, barrel_p2p, new_map, [users]),
    ok = call(Context, First, barrel_p2p, map_put, [users, ada, password]),
    await(Browser, has_row(services, "greeter,node04")),
    await(Browser, has_row(groups, "lobby,chat,2,1,2")),
    await(Browser, has_row(maps, "users,in memory,1")),
    await(Browser, has_row(leaders, "greeter,node04,1")),
    ok = call(Context, First, ?MODULE, start_entities, [carts]),
    await(Browser, has_row(entities, "carts,memory,1,0,0,0,0")),
    await(Browser, ["!entities.hidden && ", in_window("#entities"), " && ", has_text('total-entities', "1")]),
    await(Browser, "/[1-9][0-9.]* (Ki)?B.s/.test(document.querySelector('#links').innerText)"),
    await(Browser, has_text(events, "greeter registered on node04")).

keeps_text(#{browser := Browser, nodes := [First, Second | _]} = Context) ->
    [ok = call(Context, Second, ?MODULE, start_service, [Name]) || Name <- ?HOSTILE],
    [ok = call(Context, First, ?MODULE, join_group, [Name]) || Name <- ?HOSTILE],
    [{ok, _} = call(Context, First, barrel_p2p, new_map, [Name]) || Name <- ?HOSTILE],
    [ok = call(Context, First, ?MODULE, start_entities, [Name]) || Name <- ?HOSTILE],
    Sections = [services, groups, maps, leaders, entities, events],
    [await(Browser, has_text(Section, atom_to_list(Name))) || Section <- Sections, Name <- ?HOSTILE],
    ?assertEqual(<<"0,">>, evaluate(Browser, "[document.querySelectorAll('main script, main img').length, window.injected]")).

shows_channels(#{browser := Browser, nodes := [First, Second | _] = Nodes} = Context) ->
    ?assertEqual([], lists:append([call(Context, Node, erlang, nodes, [connected]) || Node <- Nodes])),
    %% the monitor of a pending call keeps the channel open until the page has shown it
    Caller = call(Context, First, erlang, spawn, [erpc, call, [Second, timer, sleep, [infinity]]]),
    await(Browser, ["document.querySelector('#graph .edge.open') && ", has_text(events, "Channel to node02 opened")]),
    true = call(Context, First, erlang, exit, [Caller, kill]),
    await(Browser, ["!document.querySelector('#graph .edge.open') && ", has_text(events, "Channel to node02 closed")]).

%% All nodes are neighbours here, so the channel sleeps only if it is forced to.
shows_sleeping_channel(#{browser := Browser, nodes := [First, _, Third, _]} = Context) ->
    await(Browser, "!document.querySelector('#graph .edge.open')"),
    [true = call(Context, Node, os, putenv, ["BARREL_P2P_FORCE_SLEEP_MS", "1500"]) || Node <- [First, Third]],
    _ = call(Context, First, erlang, spawn, [erpc, call, [Third, timer, sleep, [infinity]]]),
    await(Browser, "document.querySelectorAll('#graph .edge.asleep, #members .badge.asleep').length === 2"),
    await(Browser, has_text('total-asleep', "1 asleep")).

shows_failing_job(#{browser := Browser, nodes := [First | _]} = Context) ->
    Options = #{queue => mail, run => {?MODULE, refuse_job}, max_attempts => 1},
    {ok, _} = call(Context, First, supervisor, start_child, [kernel_safe_sup, barrel_p2p_queue:child_spec(Options)]),
    ok = call(Context, First, barrel_p2p_queue, add, [mail, confidential, []]),
    await(Browser, has_row(failing, ["mail,1,set aside,barrel_p2p jobs retry mail ", barrel_p2p_job_list:to_id(confidential)])),
    ?assertEqual(<<"false">>, evaluate(Browser, "document.body.textContent.includes('confidential')")),
    ok = call(Context, First, barrel_p2p_queue, cancel, [mail, confidential]),
    await(Browser, has_text(failing, "No job is failing")).

%% With this idle timeout, the link outlasts the verdict.
shows_silence(#{browser := Browser}) ->
    Env = [{idle_timeout_ms, 120000}, {metrics_port, ?PORT + 1}, {live_page, true}],
    {ok, Pair} = barrel_p2p_test_cluster:start(2, #{name => pair, env => Env}),
    Context = #{cluster => Pair},
    [{Viewed, _}, {Paused, _}] = lists:reverse(lists:keysort(2, [
        {Node, is_pid(call(Context, Node, erlang, apply, [fun find_http_server/0, []]))}
     || Node <- barrel_p2p_test_cluster:nodes(Pair)
    ])),
    try
        open_page(Browser, ?PORT + 1),
        await(Browser, [in_graph(Viewed), " && document.querySelector('#graph .edge.linked')"]),
        ok = barrel_p2p_test_cluster:suspend_node(Pair, Paused),
        await(Browser, [has_text(links, "silent for"), " && ", is_unreachable(Paused)]),
        ?assertEqual(<<"false">>, evaluate(Browser, "/%|[mµ]s/.test(links.querySelector('tbody').textContent)")),
        ok = barrel_p2p_test_cluster:resume_node(Pair, Paused),
        await(Browser, ["!", has_text(links, "silent for"), " && !", is_unreachable(Paused)])
    after
        barrel_p2p_test_cluster:stop(Pair),
        open_page(Browser, ?PORT)
    end.

%% Both nodes have the same port, so only one of them has a server.
find_http_server() ->
    {_, Server, _, _} = lists:keyfind(barrel_p2p_metrics_http, 1, supervisor:which_children(barrel_p2p_sup)),
    Server.

keeps_killed_node(#{browser := Browser, cluster := Cluster, nodes := Nodes}) ->
    Victim = lists:last(Nodes),
    ok = barrel_p2p_test_cluster:kill_node(Cluster, Victim),
    await(Browser, [has_text(events, "node04 is down"), " && ", is_unreachable(Victim)]),
    await(Browser, ["!", has_text(services, "greeter"), " && !", has_text(links, "node04")]),
    Summary = "[window.loadedOnce, document.querySelectorAll('#graph .node').length, document.querySelector('#total-members').textContent]",
    ?assertEqual(<<"true,4,3">>, evaluate(Browser, Summary)),
    open_page(Browser, ?PORT),
    await(Browser, [has_text(events, "node04 is down"), " && ", is_unreachable(Victim)]).

shows_voters(#{browser := Browser, nodes := [First, Second | _]} = Context) ->
    Singleton = barrel_p2p_singleton:child_spec(#{name => poller, start => {gen_event, start_link, []}}),
    {ok, _} = call(Context, First, supervisor, start_child, [kernel_safe_sup, Singleton]),
    await(Browser, ["!voters.hidden && ", has_row(voters, [atom_to_list(Second), ",reachable"])]),
    await(Browser, [has_text('total-voters', "3"), " && ", has_text('total-spare', "1 may still fail")]).

fits_narrow_window(#{browser := Browser, nodes := [First | _]} = Context) ->
    ok = call(Context, First, ?MODULE, start_service, [list_to_atom(lists:duplicate(255, $w))]),
    command(Browser, 'Emulation.setDeviceMetricsOverride', #{width => 380, height => 800, deviceScaleFactor => 1, mobile => false}),
    await(Browser, ["innerWidth === 380 && ", has_text(services, "www")]),
    Wider = "[...document.querySelectorAll('html, section, .scroll')].filter(e => e.scrollWidth > e.clientWidth).length",
    ?assertEqual(<<"0">>, evaluate(Browser, Wider)).

enforces_policy(#{browser := Browser}) ->
    Foreign = "performance.getEntriesByType('resource').filter(e => !e.name.startsWith(location.origin)).length",
    ?assertEqual(<<"0">>, evaluate(Browser, Foreign)),
    Parse = "(async () => { document.createElement('p').innerHTML = '<b>'; })().catch(e => e.name)",
    ?assertEqual(<<"TypeError">>, evaluate(Browser, Parse)).

refuses_other_addresses(#{address := Address}) ->
    {ok, Outer} = inet:parse_address(Address),
    Loopback = {127, 0, 0, 1},
    [
        ?assertEqual([403, 403, 403, 200, 200], [status(From, To, Path) || Path <- ["/", "/live", "/page.js", "/metrics", "/ready"]])
     || {From, To} <- [{Outer, Outer}, {Outer, Loopback}, {Loopback, Outer}]
    ].

reconnects(#{browser := Browser, nodes := [First | _]} = Context) ->
    ok = call(Context, First, application, stop, [barrel_p2p]),
    await(Browser, has_text(problem, "does not answer")),
    start_application(Context, First),
    ok = call(Context, First, ?MODULE, start_service, [restarted]),
    await(Browser, [has_text(status, "live"), " && ", has_text(services, "restarted"), " && window.loadedOnce"]).

%%%===================================================================
%%% Internal
%%%===================================================================

call(#{cluster := Cluster}, Node, Module, Function, Arguments) ->
    barrel_p2p_test_cluster:call(Cluster, Node, Module, Function, Arguments).

start_application(Context, Node) ->
    {ok, _} = call(Context, Node, application, ensure_all_started, [barrel_p2p]).

%% A later check sees by `loadedOnce' that the page has not been loaded again.
open_page(Browser, Port) ->
    page_browser:navigate(Browser, ["http://127.0.0.1:", integer_to_list(Port), "/"]),
    evaluate(Browser, "window.loadedOnce = true").

is_unreachable(Node) ->
    [in_graph(Node), "?.classList.contains('unreachable')"].

in_graph(Node) ->
    ["document.querySelector('#graph [data-node=\"", atom_to_list(Node), "\"]')"].

in_window(Selector) ->
    ["document.querySelector('", Selector, "')?.getBoundingClientRect().bottom < innerHeight"].

has_text(Id, Text) ->
    ["document.getElementById('", atom_to_list(Id), "')?.textContent.includes('", Text, "')"].

has_row(Id, Cells) ->
    ["[...document.querySelectorAll('#", atom_to_list(Id), " tr')].some(r => [...r.cells].map(c => c.textContent).join() === '", Cells, "')"].

status(From, To, Path) ->
    {ok, Socket} = gen_tcp:connect(To, ?PORT, [{ip, From}, {active, false}, {packet, http}]),
    ok = gen_tcp:send(Socket, ["GET ", Path, " HTTP/1.1\r\nHost: localhost\r\n\r\n"]),
    {ok, {http_response, _, Code, _}} = gen_tcp:recv(Socket, 0, 60000),
    ok = gen_tcp:close(Socket),
    Code.

%% @private Registers a process, which is also a candidate for this name.
-spec start_service(Name :: term()) -> ok.
start_service(Name) ->
    Pid = spawn(fun() ->
        {ok, _} = barrel_p2p:lead(Name, #{quorum => none}),
        timer:sleep(infinity)
    end),
    barrel_p2p:register_service(Name, Pid, #{}).

%% @private
-spec join_group(Group :: term()) -> ok.
join_group(Group) ->
    _ = barrel_p2p_pg:start(chat),
    barrel_p2p_pg:join(chat, Group, whereis(init)).

start_entities(Name) ->
    {ok, Host} = barrel_p2p_entity:start_link(#{name => Name, module => ?MODULE, store => memory, partitions => 1}),
    true = unlink(Host),
    barrel_p2p_entity:call(Name, key, ping, 30000).

refuse_job(_Key, _Payload, _Job) -> {error, confidential}.

init(_Key, _Saved) -> {ok, []}.

handle_call(ping, _From, State) -> {reply, ok, State};
handle_call(crash, _From, _State) -> exit({refused, <<"confidential">>}).
