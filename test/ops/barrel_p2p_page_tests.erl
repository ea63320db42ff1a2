%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The server side of the live page, on a node without an endpoint. tools/foreign/page.sh tests it in a browser.
-module(barrel_p2p_page_tests).

-include_lib("eunit/include/eunit.hrl").

%% logger handler
-export([log/2]).
%% A job
-export([refuse_job/3]).

-define(WAIT_MS, 30000).
-define(LOOPBACK, {127, 0, 0, 1}).
-define(HOST, "Host: localhost\r\n").

%%%===================================================================
%%% Checks of a request
%%%===================================================================

both_ends_must_be_loopback_addresses_test() ->
    Local = [?LOOPBACK, {127, 0, 0, 6}, {0, 0, 0, 0, 0, 0, 0, 1}, {0, 0, 0, 0, 0, 16#FFFF, 16#7F00, 1}],
    Other = [{192, 0, 2, 1}, {0, 0, 0, 0}, {0, 0, 0, 0, 0, 16#FFFF, 16#C000, 16#201}, {16#2001, 16#DB8, 0, 0, 0, 0, 0, 1}, unknown],
    [?assertEqual(ok, check(#{ends => [A, B]})) || A <- Local, B <- Local],
    [?assertEqual({error, not_loopback}, check(#{ends => Ends})) || A <- Local, B <- Other, Ends <- [[A, B], [B, A], [B, B]]].

host_must_name_loopback_test() ->
    Local = ["localhost", "LocalHost:9101", "127.0.0.1", "127.0.0.2:80", "[::1]", "[::1]:9101"],
    Other = [
        "", "example.com", "localhost.example.com", "example.localhost", "127.0.0.1.example.com", "localhost:1@example.com",
        "localhost\n", "localhost:", "192.0.2.1", "0.0.0.0", "[::2]", [255]
    ],
    [?assertEqual(ok, check(#{headers => [{"host", Host}]}), Host) || Host <- Local],
    [?assertEqual({error, foreign_host}, check(#{headers => [{"host", Host}]}), Host) || Host <- Other],
    ?assertEqual({error, foreign_host}, check(#{headers => []})),
    ?assertEqual({error, foreign_host}, check(#{headers => [{"host", "localhost"}, {"host", "example.com"}]})).

another_site_may_link_to_the_page_but_not_request_its_data_test() ->
    Check = fun(Path, Site) -> check(#{path => Path, headers => [{"host", "localhost"}, {"sec-fetch-site", Site}]}) end,
    ?assertEqual([ok, ok, ok], [Check("/", "cross-site"), Check("/live", "same-origin"), Check("/live", "none")]),
    [?assertEqual({error, foreign_site}, Check("/live", Site)) || Site <- ["cross-site", "same-site"]].

check(Changes) ->
    Default = #{method => <<"GET">>, path => "/", headers => [{"host", "localhost"}], ends => [?LOOPBACK, ?LOOPBACK]},
    #{path := Path, headers := Headers} = Request = maps:merge(Default, Changes),
    Fields = [{list_to_binary(Name), list_to_binary(Value)} || {Name, Value} <- Headers],
    barrel_p2p_page:check(Request#{path := list_to_binary(Path), headers := Fields}).

settings_that_let_no_browser_reach_the_page_are_logged_test() ->
    Warnings = fun(Env) -> with_env([{live_page, true} | Env], fun() -> logged(fun barrel_p2p_page:is_enabled/0) end) end,
    ?assertMatch([{report, #{remedy := <<"set metrics_port", _/binary>>}}], Warnings([])),
    ?assertMatch([{report, #{remedy := <<"set metrics_ip", _/binary>>}}], Warnings([{metrics_port, 1}, {metrics_ip, {192, 0, 2, 1}}])),
    [?assertEqual([], Warnings([{metrics_port, 1}, {metrics_ip, Ip}])) || Ip <- [any, "0.0.0.0", "::", "::1", ?LOOPBACK]].

%%%===================================================================
%%% Labels
%%%===================================================================

labels_are_short_and_printable_test() ->
    Large = [binary:copy(<<"é"/utf8>>, 30000), binary:copy(<<0>>, 1000), lists:seq(1, 20000), 1 bsl 400000, {room, lists:seq(1, 20000)}],
    Odd = [<<"a\nb\e[0m">>, <<255, 0>>, <<16#202E/utf8>>, 'a\nb', list_to_atom(lists:duplicate(255, 16#1F600)), [1 | 2], <<1:3>>, {}],
    [
        begin
            Label = unicode:characters_to_list(barrel_p2p_page_state:label(Term)),
            ?assert(length(Label) =< 258 andalso lists:all(fun barrel_p2p_text:is_printable/1, Label), Label)
        end
     || Term <- Large ++ Odd
    ],
    ?assertEqual(<<"{room,...}">>, barrel_p2p_page_state:label(lists:last(Large))),
    ?assertEqual(<<"{room,<<\"a\">>}">>, barrel_p2p_page_state:label({room, <<"a">>})).

%%%===================================================================
%%% The server
%%%===================================================================

the_page_is_off_by_default_test() ->
    with_node([], fun(Port) ->
        [?assertMatch({404, _, _}, request(Port, "GET", Path, ?HOST)) || Path <- ["/", "/live", "/page.js"]]
    end).

server_test_() ->
    Tests = [
        fun every_file_is_served_with_a_strict_policy/1,
        fun the_checks_apply_to_the_page_but_not_to_metrics_and_readiness/1,
        fun head_is_answered_like_get_without_content/1,
        fun a_query_does_not_change_the_page/1,
        fun metrics_and_readiness_name_their_methods/1,
        fun the_seventeenth_viewer_is_refused_until_one_leaves/1,
        fun idle_connections_displace_neither_a_viewer_nor_a_probe/1,
        fun nothing_runs_without_viewers/1,
        fun hostile_names_stay_inside_json_strings/1,
        fun values_metadata_and_exit_reasons_are_not_shown/1,
        fun readiness_and_findings_are_shown/1,
        fun viewers_share_one_check/1,
        fun findings_link_to_tables_and_quote_no_key_or_reason/1,
        fun a_new_viewer_sees_earlier_events/1,
        fun only_a_viewer_with_access_sees_the_key_and_error_of_a_job/1,
        fun a_mounted_page_checks_requests_but_not_their_address/1,
        fun a_mounted_viewer_frees_its_place_and_keeps_no_message/1,
        fun groups_maps_and_leaders_are_shown/1,
        fun large_tables_give_totals_and_the_first_rows/1,
        fun a_flood_of_events_is_skipped_and_later_events_are_shown/1,
        fun a_viewer_that_does_not_read_holds_no_frames_and_is_disconnected/1,
        fun viewers_end_with_the_server/1
    ],
    [{atom_to_list(element(2, erlang:fun_info(Test, name))), {timeout, 120, fun() -> with_node([{live_page, true}], Test) end}} || Test <- Tests].

every_file_is_served_with_a_strict_policy(Port) ->
    Dir = filename:join(barrel_p2p_native:priv_dir(), "page"),
    {ok, [_ | _] = Files} = file:list_dir(Dir),
    [
        begin
            {200, Headers, Body} = request(Port, "GET", maps:get(File, #{"index.html" => "/?x=1"}, "/" ++ File), ?HOST),
            ?assertEqual({ok, Body}, file:read_file(filename:join(Dir, File))),
            #{<<"content-security-policy">> := <<"default-src 'none';", Policy/binary>>, <<"x-content-type-options">> := _} = Headers,
            ?assertEqual(nomatch, re:run(Policy, "unsafe|\\*|:")),
            ?assertEqual(nomatch, re:run(Body, "https?://(?!www.w3.org/2000/svg)"))
        end
     || File <- Files
    ],
    [?assertMatch({404, _, _}, request(Port, "GET", Path, ?HOST)) || Path <- ["/../barrel_p2p.args", "/page/page.js", "/%2e%2e/bin"]].

the_checks_apply_to_the_page_but_not_to_metrics_and_readiness(Port) ->
    Foreign = "Host: example.com\r\n",
    [?assertMatch({403, _, <<"Open this page as", _/binary>>}, request(Port, "GET", Path, Foreign)) || Path <- ["/", "/live", "/page.js"]],
    [
        ?assertMatch({405, #{<<"allow">> := <<"GET, HEAD">>}, _}, request(Port, Method, Path, ?HOST "Content-Length: 0\r\n"))
     || Method <- ["POST", "PUT", "DELETE", "PATCH"], Path <- ["/", "/live"]
    ],
    ?assertMatch({403, _, _}, request(Port, "GET", "/live", ?HOST "Sec-Fetch-Site: cross-site\r\n")),
    ?assertEqual(undefined, whereis(barrel_p2p_page_feed)),
    ?assertMatch({200, _, <<"# HELP", _/binary>>}, request(Port, "GET", "/metrics", Foreign)),
    %% this node has no endpoint, so it is not ready
    [?assertMatch({503, _, _}, request(Port, Method, "/ready", Foreign)) || Method <- ["GET", "HEAD"]].

head_is_answered_like_get_without_content(Port) ->
    [
        begin
            {Status, Fields, <<_, _/binary>>} = request(Port, "GET", Path, ?HOST),
            {Status, HeadFields, <<>>} = request(Port, "HEAD", Path, ?HOST),
            Varying = [<<"date">> | [<<"content-length">> || Path =:= "/metrics"]],
            ?assertEqual(maps:without(Varying, Fields), maps:without(Varying, HeadFields))
        end
     || Path <- ["/metrics", "/ready", "/", "/page.js", "/other"]
    ],
    ?assertMatch({200, #{<<"content-type">> := <<"application/x-ndjson">>}, <<>>}, request(Port, "HEAD", "/live", ?HOST)),
    ?assertEqual(undefined, whereis(barrel_p2p_page_feed)).

a_query_does_not_change_the_page(Port) ->
    Ready = ["/ready?x", "/ready?", "/ready?a=/metrics?b", "/%72eady", "/x/../ready", "http://localhost/ready?x"],
    [?assertMatch({503, _, <<"the node", _/binary>>}, request(Port, "GET", Path, ?HOST), Path) || Path <- Ready],
    ?assertMatch({200, _, <<"# HELP", _/binary>>}, request(Port, "GET", "/metrics?name[]=a", ?HOST)),
    ?assertMatch({403, _, _}, request(Port, "GET", "http://example.com/", ?HOST)).

metrics_and_readiness_name_their_methods(Port) ->
    [
        ?assertMatch({405, #{<<"allow">> := <<"GET, HEAD">>}, _}, request(Port, Method, Path, ?HOST))
     || Method <- ["POST", "DELETE", "get"], Path <- ["/metrics", "/ready"]
    ].

idle_connections_displace_neither_a_viewer_nor_a_probe(Port) ->
    Viewer = view_events(Port),
    [{ok, _} = gen_tcp:connect(?LOOPBACK, Port, [{active, false}]) || _ <- lists:seq(1, 150)],
    ?assertMatch({503, _, <<"the node", _/binary>>}, request(Port, "GET", "/ready", ?HOST)),
    ok = barrel_p2p:register_service(later),
    await_frame(Viewer, [<<"\"name\":\"later\"">>]).

the_seventeenth_viewer_is_refused_until_one_leaves(Port) ->
    [First | Others] = [view(Port) || _ <- lists:seq(1, 16)],
    ?assertMatch({503, _, <<"The page has 16 viewers", _/binary>>}, request(Port, "GET", "/live", ?HOST)),
    [?assertMatch({200, _, _}, request(Port, "GET", Path, ?HOST)) || Path <- ["/", "/metrics"]],
    ok = gen_tcp:close(First),
    test_groups:await(fun() -> length(viewers()) =:= 15 end),
    [await_frame(Viewer, [<<"nonode@nohost">>]) || Viewer <- [view(Port) | Others]].

nothing_runs_without_viewers(Port) ->
    ?assertEqual(undefined, whereis(barrel_p2p_page_feed)),
    Viewer = view_events(Port),
    Feed = whereis(barrel_p2p_page_feed),
    {links, Linked} = process_info(Feed, links),
    Processes = [Feed | viewers()] ++ Linked,
    Logged = logged(fun() ->
        ok = gen_tcp:close(Viewer),
        test_groups:await(fun() -> not lists:any(fun is_process_alive/1, Processes) end)
    end),
    ?assertEqual([], Logged),
    await_frame(view(Port), [<<"nonode@nohost">>]).

hostile_names_stay_inside_json_strings(Port) ->
    Viewer = view_events(Port),
    [ok = barrel_p2p:register_service(Name) || Name <- [<<"<script>alert(1)</script>">>, <<"a\"},\\">>, <<"x\ny">>, <<255>>, undefined]],
    Names = [<<"<script>alert(1)</script>">>, <<"a\\\"},\\\\">>, <<"<<\\\"x\\\\ny\\\">>">>, <<"<<255>>">>, <<"undefined">>],
    Rows = [<<"\"name\":\"", Name/binary, "\",\"nodes\"">> || Name <- Names],
    Events = [<<"\"kind\":\"service_registered\",\"name\":\"", Name/binary, "\",">> || Name <- Names],
    await_frame(Viewer, [<<"\"kind\":\"service_registered\",\"name\":\"...\",">>]),
    await_mounted_frame(details, Rows ++ Events).

values_metadata_and_exit_reasons_are_not_shown(Port) ->
    Viewer = view_events(Port),
    Pid = spawn(fun() -> receive stop -> exit({badmatch, <<"private state">>}) end end),
    ok = barrel_p2p:register_service(shop, Pid, #{token => <<"private metadata">>}),
    {ok, _} = barrel_p2p:new_map(users),
    ok = barrel_p2p:map_put(users, <<"private key">>, <<"private value">>),
    Before = await_frame(Viewer, [<<"\"name\":\"shop\",\"nodes\"">>, <<"\"entries\":1,\"name\":\"users\"">>]),
    Pid ! stop,
    After = await_frame(Viewer, [<<"\"reason\":\"badmatch\"">>]),
    ?assertEqual(nomatch, re:run([Before, After], "private")).

readiness_and_findings_are_shown(Port) ->
    await_frame(view(Port), [<<"\"unready\":[\"the node">>, <<"\"what\":\"this node has no name">>]).

%% With the only process that checks suspended, a further viewer still gets the findings.
viewers_share_one_check(Port) ->
    await_frame(view(Port), [<<"\"remedy\"">>]),
    [Checker] = lists:filter(fun is_checker/1, processes()),
    true = erlang:suspend_process(Checker),
    await_frame(view(Port), [<<"\"remedy\"">>]),
    ?assertEqual([Checker], lists:filter(fun is_checker/1, processes())).

is_checker(Pid) ->
    case process_info(Pid, backtrace) of
        {backtrace, Text} -> Pid =/= self() andalso re:run(Text, "page_health:repeat_check/1") =/= nomatch;
        undefined -> false
    end.

findings_link_to_tables_and_quote_no_key_or_reason(_Port) ->
    Secret = <<"confidential">>,
    Run = #{key => Secret, attempts => 3, last_error => Secret},
    Carts = #{
        name => carts, has_store_failed => false, failing => 1, blocking_keys => [Secret],
        failing_keys => [#{key => Secret, step => init, reason => Secret, summary => <<"failed">>}]
    },
    Lost = #{entities => carts, key => Secret},
    Subjects = [
        {barrel_p2p_doctor_entities, #{entities => [Carts], lost_keys => [Lost], refused_maps => []}},
        {barrel_p2p_doctor_reminders, #{now => 0, subscribers => 1, overdue => [{other, 0, b@h, Secret}]}},
        {barrel_p2p_doctor_queues, [
            {deaths, mail, 1, Run},
            {retrying, mail, 1, Run}, {set_aside, mail, 1, Run}, {next_failed, mail, 1, Secret, Secret}
        ]}
    ],
    Facts = barrel_p2p_doctor:local_facts(),
    Evaluate = fun() -> barrel_p2p_doctor:incidents(Facts#{subjects := Subjects}) end,
    #{rows := Rows} = barrel_p2p_page_health:describe(Evaluate(), summary),
    Tables = [Table || #{table := Table} <- Rows, Table =/= undefined],
    ?assertEqual([entities, entities, entities, queues, queues, queues, queues, queues], Tables),
    ?assertEqual(nomatch, binary:match(term_to_binary(Rows), Secret)),
    Detailed = barrel_p2p_page_health:describe(barrel_p2p_redact:with_details(Evaluate), details),
    ?assertNotEqual(nomatch, binary:match(term_to_binary(Detailed), Secret)).

an_unknown_finding_shows_only_its_kind_test() ->
    Finding = barrel_p2p_finding:new(new_fault, warning, "confidential", "confidential", #{}),
    Incidents = barrel_p2p_doctor_causes:fold([Finding#{subject => entities}]),
    #{rows := [Row]} = barrel_p2p_page_health:describe(Incidents, summary),
    ?assertMatch(#{what := <<"new fault">>, remedy := <<"barrel_p2p doctor has", _/binary>>}, Row),
    ?assertMatch(#{rows := [#{what := <<"confidential">>}]}, barrel_p2p_page_health:describe(Incidents, details)).

%% Neither later channels nor a flood of members make the frame grow.
a_new_viewer_sees_earlier_events(Port) ->
    [ok = barrel_p2p_events:notify({node_up, flood@host}) || _ <- lists:seq(1, 10000)],
    ok = barrel_p2p_events:notify({node_down, lost@host, unreachable}),
    [barrel_p2p_page_events ! {nodeup, tool@host, []} || _ <- lists:seq(1, 1000)],
    _ = sys:get_state(barrel_p2p_events),
    ?assertEqual(100, length(barrel_p2p_page_events:list([]))),
    await_frame(view(Port), [<<"\"kind\":\"node_down\",\"node\":\"lost@host\",\"reason\":\"unreachable\"">>]).

only_a_viewer_with_access_sees_the_key_and_error_of_a_job(Port) ->
    Queue = <<"it's $(mail)">>,
    Options = #{queue => Queue, run => {?MODULE, refuse_job}, backoff => {600000, 600000}},
    {ok, Worker} = barrel_p2p_queue:start_link(Options),
    ok = barrel_p2p_queue:add(Queue, private_key, private_payload),
    Id = barrel_p2p_job_list:to_id(private_key),
    Command = <<"barrel_p2p jobs retry '<<\\\"it'\\\\''s $(mail)\\\">>' ", Id/binary>>,
    Viewer = view(Port),
    Detailed = await_mounted_frame(details, [Command, <<"\"attempts\":1,">>, <<"private_key">>, <<"private_error">>]),
    ?assertEqual(nomatch, re:run(Detailed, "private_payload")),
    ?assertMatch({match, _}, re:run(Detailed, "\"next_ms\":\\d{13}")),
    Short = <<"barrel_p2p jobs retry NAME ", Id/binary>>,
    ?assertEqual(nomatch, re:run(await_frame(Viewer, [Short, <<"\"remedy\"">>]), "private|\\(mail")),
    ?assertEqual(nomatch, re:run(await_mounted_frame(summary, [Short]), "private|\\(mail")),
    ok = gen_server:stop(Worker).

a_mounted_page_checks_requests_but_not_their_address(_Port) ->
    ?assertMatch({200, _, <<"<!doctype", _/binary>>}, request_mounted(<<"GET">>, <<"/">>, [{<<"host">>, <<"shop.example">>}])),
    ?assertMatch({405, _, _}, request_mounted(<<"POST">>, <<"/">>, [])),
    ?assertMatch({403, _, _}, request_mounted(<<"GET">>, <<"/live">>, [{<<"sec-fetch-site">>, <<"cross-site">>}])),
    [?assertMatch({404, _, _}, request_mounted(<<"GET">>, Path, [])) || Path <- [<<"/metrics">>, <<"/../barrel_p2p.args">>]],
    ?assertMatch({200, _, {frames, none}}, request_mounted(<<"HEAD">>, <<"/live">>, [])),
    ok = supervisor:terminate_child(barrel_p2p_sup, barrel_p2p_page_events),
    ?assertMatch({503, _, _}, request_mounted(<<"GET">>, <<"/live">>, [])).

%% The process of a connection may serve further requests.
a_mounted_viewer_frees_its_place_and_keeps_no_message(Port) ->
    Viewer = view(Port),
    [await_mounted_frame(summary, [<<"nonode@nohost">>]) || _ <- lists:seq(1, 20)],
    await_frame(Viewer, [<<"\"remedy\"">>]),
    test_groups:await(fun() -> length(viewers()) =:= 1 end),
    ?assertEqual({messages, []}, process_info(self(), messages)).

refuse_job(_Key, _Payload, _Job) ->
    {error, private_error}.

request_mounted(Method, Path, Headers) ->
    barrel_p2p_page:respond_mounted(#{method => Method, path => Path, headers => Headers}, summary).

await_mounted_frame(Access, Texts) ->
    Request = #{method => <<"GET">>, path => <<"/live">>, headers => []},
    {200, _, {frames, Feed}} = barrel_p2p_page:respond_mounted(Request, Access),
    Check = fun(Frame, _) ->
        case [Text || Text <- Texts, binary:match(Frame, Text) =:= nomatch] of
            [] -> {halt, Frame};
            _ -> {cont, none}
        end
    end,
    <<"{", _/binary>> = barrel_p2p_page:fold_frames(Check, none, Feed).

groups_maps_and_leaders_are_shown(_Port) ->
    {ok, _} = barrel_p2p_pg:start(chat),
    ok = barrel_p2p_pg:join(chat, {room, 1}, [self(), self()]),
    {ok, _} = barrel_p2p:new_map(users),
    {ok, _} = barrel_p2p:lead(billing),
    test_groups:await(fun() -> barrel_p2p:is_leader(billing) end),
    #{groups := Groups, maps := Maps, leaders := Leaders} =
        barrel_p2p_redact:with_details(fun barrel_p2p_page_state:read/0),
    ?assertEqual(#{total => 1, rows => [#{scope => <<"chat">>, name => <<"{room,1}">>, members => 2, local => 2, nodes => 1}]}, Groups),
    ?assertEqual(#{total => 1, rows => [#{name => <<"users">>, entries => 0, persist => false}]}, Maps),
    ?assertEqual(#{total => 1, rows => [#{name => <<"billing">>, node => <<"nonode@nohost">>, candidates => 1}]}, Leaders).

large_tables_give_totals_and_the_first_rows(Port) ->
    Services = 20000,
    Member = #{key => <<0:256>>, addresses => [{?LOOPBACK, 9100}], incarnation => 1, hidden => false},
    [
        ok = barrel_p2p_directory:put(list_to_atom("n" ++ integer_to_list(N) ++ "@host"), Member#{status => Status})
     || {Status, Numbers} <- [{up, lists:seq(1, 9000)}, {unreachable, lists:seq(9001, 10000)}], N <- Numbers
    ],
    lists:foreach(fun(N) -> barrel_p2p_services:insert_own({user, N}, self(), #{}) end, lists:seq(1, Services)),
    {ok, _} = barrel_p2p_pg:start(chat),
    [ok = barrel_p2p_pg:join(chat, N, self()) || N <- lists:seq(1, 150)],
    State = barrel_p2p_page_state:read(),
    Sizes = [{Total, length(Rows)} || Key <- [members, services, groups], #{total := Total, rows := Rows} <- [maps:get(Key, State)]],
    ?assertEqual([{10001, 200}, {Services, 100}, {150, 100}], Sizes),
    #{members := #{unreachable := 1000, rows := [#{name := <<"nonode@nohost">>} | Others]}} = State,
    ?assertEqual(50, length([Row || #{status := unreachable} = Row <- Others])),
    ?assert(byte_size(await_frame(view(Port), [<<"\"total\":10001">>])) < 65536).

a_flood_of_events_is_skipped_and_later_events_are_shown(Port) ->
    Viewer = view_events(Port),
    [Listener] = listeners(),
    %% while the feed is suspended, it starts no other listener
    ok = sys:suspend(barrel_p2p_page_feed),
    [ok = barrel_p2p:register_service({flood, N}) || N <- lists:seq(1, 2000)],
    test_groups:await(fun() -> not is_process_alive(Listener) end),
    {message_queue_len, Queued} = process_info(whereis(barrel_p2p_page_feed), message_queue_len),
    ?assert(Queued < 1000),
    ok = sys:resume(barrel_p2p_page_feed),
    await_frame(Viewer, [<<"\"kind\":\"skipped\",\"name\":\"services\"">>]),
    test_groups:await(fun() -> listeners() =/= [] end),
    ok = barrel_p2p:register_service(later),
    await_frame(Viewer, [<<"\"kind\":\"service_registered\",\"name\":\"later\"">>]).

a_viewer_that_does_not_read_holds_no_frames_and_is_disconnected(Port) ->
    [barrel_p2p_services:insert_own(<<N, (binary:copy(<<16#1F600/utf8>>, 250))/binary>>, self(), #{}) || N <- lists:seq($!, $~)],
    _Stalled = view(Port, [{recbuf, 1024}]),
    [Slow] = viewers(),
    Reader = view(Port),
    Deadline = deadline(),
    ReadUntilDropped = fun Read() ->
        await_frame(Reader, [<<"nonode@nohost">>], Deadline),
        case process_info(Slow, messages) of
            {messages, Messages} ->
                ?assert(length([Frame || {frame, _, Frame} <- Messages]) =< 1),
                Read();
            undefined ->
                ok
        end
    end,
    ReadUntilDropped(),
    test_groups:await(fun() -> length(viewers()) =:= 1 end).

viewers_end_with_the_server(Port) ->
    _Viewer = view(Port),
    [Process] = viewers(),
    Monitor = monitor(process, Process),
    ?assertEqual([], logged(fun() -> ok = supervisor:terminate_child(barrel_p2p_sup, barrel_p2p_metrics_http) end)),
    ?assertEqual(shutdown, await_exit(Monitor)).

an_httpd_of_the_application_can_serve_metrics_and_readiness_test() ->
    with_node([], fun(_) ->
        {ok, _} = application:ensure_all_started(inets),
        Options = [{port, 0}, {bind_address, ?LOOPBACK}, {server_name, "own"}, {server_root, "."}, {document_root, "."}],
        {ok, Server} = inets:start(httpd, [{modules, [barrel_p2p_metrics_http]} | Options]),
        [{port, Port}] = httpd:info(Server, [port]),
        ?assertMatch({200, _, <<"# HELP", _/binary>>}, request(Port, "GET", "/metrics?x", ?HOST)),
        ?assertMatch({503, _, <<>>}, request(Port, "HEAD", "/ready", ?HOST)),
        ok = inets:stop(httpd, Server)
    end).

%%%===================================================================
%%% Internal
%%%===================================================================

%% The test runs in its own process, whose exit closes its sockets and ends its registrations.
with_node(Env, Test) ->
    Port = cluster:free_port(),
    with_env([{metrics_port, Port} | Env], fun() ->
        Sup = test_groups:start(),
        try
            {_, Monitor} = spawn_monitor(fun() -> Test(Port) end),
            receive
                {'DOWN', Monitor, process, _, normal} -> ok;
                {'DOWN', Monitor, process, _, Reason} -> error(Reason)
            end
        after
            test_groups:stop(Sup),
            await_exit(monitor(process, barrel_p2p_page_feed))
        end
    end).

await_exit(Monitor) ->
    receive
        {'DOWN', Monitor, process, _, Reason} -> Reason
    after ?WAIT_MS -> error(still_running)
    end.

with_env(Env, Fun) ->
    ok = application:set_env([{barrel_p2p, Env}]),
    try
        Fun()
    after
        [application:unset_env(barrel_p2p, Key) || {Key, _} <- Env]
    end.

%% Returns the warnings and errors that are logged while the function runs.
logged(Fun) ->
    ok = logger:add_handler(?MODULE, ?MODULE, #{level => warning, config => self()}),
    try
        Fun(),
        {messages, Messages} = process_info(self(), messages),
        [receive {logged, Message} -> Message end || {logged, _} <- Messages]
    after
        logger:remove_handler(?MODULE)
    end.

log(#{msg := Message}, #{config := Pid}) ->
    Pid ! {logged, Message}.

viewers() ->
    {monitors, Monitors} = process_info(whereis(barrel_p2p_page_feed), monitors),
    [Pid || {process, Pid} <- Monitors] -- [whereis(barrel_p2p_page_events)].

listeners() ->
    {links, Linked} = process_info(whereis(barrel_p2p_page_feed), links),
    lists:filter(fun is_listener/1, Linked).

is_listener(Pid) ->
    process_info(Pid, current_function) =:= {current_function, {barrel_p2p_page_services, forward, 2}}.

request(Port, Method, Path, Headers) ->
    {Socket, Code, Fields} = send_request(Port, [Method, " ", Path], [Headers, "Connection: close\r\n"], []),
    ok = inet:setopts(Socket, [{packet, raw}]),
    {Code, Fields, read_body(Socket)}.

read_body(Socket) ->
    case gen_tcp:recv(Socket, 0, ?WAIT_MS) of
        {ok, Bytes} -> <<Bytes/binary, (read_body(Socket))/binary>>;
        {error, closed} -> <<>>
    end.

send_request(Port, Line, Headers, Options) ->
    {ok, Socket} = gen_tcp:connect(?LOOPBACK, Port, [binary, {active, false}, {packet, http_bin} | Options]),
    ok = gen_tcp:send(Socket, [Line, " HTTP/1.1\r\n", Headers, "\r\n"]),
    {ok, {http_response, _, Code, _}} = gen_tcp:recv(Socket, 0, ?WAIT_MS),
    {Socket, Code, read_headers(Socket)}.

read_headers(Socket) ->
    case gen_tcp:recv(Socket, 0, ?WAIT_MS) of
        {ok, {http_header, _, _, Name, Value}} -> (read_headers(Socket))#{string:lowercase(Name) => Value};
        {ok, http_eoh} -> #{}
    end.

view(Port) ->
    view(Port, [{buffer, 1048576}]).

view(Port, Options) ->
    {Socket, 200, #{<<"content-type">> := <<"application/x-ndjson">>}} = send_request(Port, "GET /live", ?HOST, Options),
    ok = inet:setopts(Socket, [{packet, line}]),
    Socket.

%% Also waits until the listener has subscribed.
view_events(Port) ->
    Socket = view(Port),
    test_groups:await(fun() -> listeners() =/= [] end),
    Socket.

%% Returns the first frame that has all these texts.
await_frame(Socket, Texts) ->
    await_frame(Socket, Texts, deadline()).

await_frame(Socket, Texts, Deadline) ->
    {ok, <<"{", _/binary>> = Frame} = gen_tcp:recv(Socket, 0, max(0, Deadline - erlang:monotonic_time(millisecond))),
    case [Text || Text <- Texts, binary:match(Frame, Text) =:= nomatch] of
        [] -> Frame;
        _ -> await_frame(Socket, Texts, Deadline)
    end.

deadline() ->
    erlang:monotonic_time(millisecond) + ?WAIT_MS.
