%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% The chat on real nodes. The tests type into the sessions and read the windows, as users do.
%%% They run in order on one cluster, and each leaves all nodes running.
-module(chat_cluster_tests).
-include_lib("eunit/include/eunit.hrl").

-import(barrel_p2p_test_cluster, [call/4, call/5]).
-import(chat_test_window, [type/3, clear/2, await_row/3, rows/2, history/2, await/3]).

%% The settings of config/sys.config.src, which only the start script can read.
-define(ENV, [
    {mode, production},
    {idle_timeout_ms, 2000},
    {keep_alive_ms, 500},
    {probe_period_ms, 1000},
    {suspect_timeout_ms, 1000},
    {shuffle_period, 1000}
]).

cluster_test_() ->
    Tests = [
        fun the_others_keep_talking_when_the_first_node_is_killed/1,
        fun a_returning_and_a_late_node_have_the_history/1,
        fun both_sides_of_a_cut_talk_and_then_agree_on_the_order/1,
        fun a_room_is_open_while_a_person_is_in_it/1,
        fun a_room_closes_with_its_last_node_and_returns_with_it/1,
        fun a_room_that_both_sides_of_a_cut_open_becomes_one/1,
        fun a_room_follows_the_process_of_its_session/1,
        fun a_line_is_shown_only_in_its_room/1,
        fun a_file_arrives_whole_and_replaces_none/1,
        fun a_file_beyond_a_limit_is_refused/1,
        fun the_chat_works_during_a_transfer_and_a_broken_one_leaves_no_file/1,
        fun text_of_other_nodes_stays_text/1,
        fun wrong_input_gets_a_remedy/1,
        fun only_the_newest_lines_are_kept/1
    ],
    {timeout, 600,
        {setup, local, fun start_cluster/0, fun barrel_p2p_test_cluster:stop/1, fun(Cluster) ->
            [{timeout, 120, {with, Cluster, [Test]}} || Test <- Tests]
        end}}.

start_cluster() ->
    Options = #{profile => drop_in, applications => [chat], env => ?ENV},
    {ok, Cluster} = barrel_p2p_test_cluster:start(3, Options),
    [chat_test_window:open(Cluster, Node) || Node <- running(Cluster)],
    await_everybody(Cluster),
    Cluster.

the_others_keep_talking_when_the_first_node_is_killed(Cluster) ->
    [A, B, C] = running(Cluster),
    type(Cluster, A, "/nick ada"),
    type(Cluster, A, "before the kill"),
    [await_row(Cluster, Node, "<ada> before the kill") || Node <- [A, B, C]],
    [await_row(Cluster, Node, "node01 is now called ada.") || Node <- [B, C]],
    ok = barrel_p2p_test_cluster:kill_node(Cluster, A),
    [await_row(Cluster, Node, "ada is gone.") || Node <- [B, C]],
    type(Cluster, B, "still there?"),
    await_row(Cluster, C, "<node02> still there?"),
    type(Cluster, C, "yes"),
    await_row(Cluster, B, "<node03> yes").

a_returning_and_a_late_node_have_the_history(Cluster) ->
    [A | _] = barrel_p2p_test_cluster:nodes(Cluster),
    Expected = ["<ada> before the kill", "<node02> still there?", "<node03> yes"],
    {ok, Late} = barrel_p2p_test_cluster:add_node(Cluster),
    ok = barrel_p2p_test_cluster:restart_node(Cluster, A),
    [chat_test_window:open(Cluster, Node) || Node <- [A, Late]],
    [await_row(Cluster, Node, Line) || Node <- [A, Late], Line <- Expected],
    [?assertEqual(Expected, history(Cluster, Node)) || Node <- [A, Late]],
    await_everybody(Cluster),
    type(Cluster, Late, "/who"),
    await_row(Cluster, Late, "ada is in #lobby on node01@127.0.0.1").

both_sides_of_a_cut_talk_and_then_agree_on_the_order(Cluster) ->
    [A, B, C, D] = Nodes = running(Cluster),
    Before = history(Cluster, A),
    type(Cluster, A, "/cut node02"),
    ok = barrel_p2p_test_cluster:await_members(Cluster, [A, B], 60000),
    ok = barrel_p2p_test_cluster:await_members(Cluster, [C, D], 60000),
    Talk = [{A, B, "left 1"}, {C, D, "right 1"}, {B, A, "left 2"}, {D, C, "right 2"}],
    [begin type(Cluster, From, Text), await_row(Cluster, To, Text) end || {From, To, Text} <- Talk],
    ?assertEqual(Before ++ ["<ada> left 1", "<node02> left 2"], history(Cluster, A)),
    ?assertEqual(Before ++ ["<node03> right 1", "<node04> right 2"], history(Cluster, D)),
    type(Cluster, B, "/heal"),
    [await_row(Cluster, Node, Text) || Node <- Nodes, {_, _, Text} <- Talk],
    Merged = Before ++ ["<ada> left 1", "<node03> right 1", "<node02> left 2", "<node04> right 2"],
    [?assertEqual(Merged, history(Cluster, Node)) || Node <- Nodes],
    await_everybody(Cluster).

a_room_is_open_while_a_person_is_in_it(Cluster) ->
    [A, B, C, D] = running(Cluster),
    type(Cluster, A, "/room tea"),
    await_row(Cluster, C, "#tea is open."),
    type(Cluster, B, "/room tea"),
    await_rooms(Cluster, C, [{<<"lobby">>, [C, D]}, {<<"tea">>, [A, B]}]),
    type(Cluster, C, "/room"),
    await_row(Cluster, C, "Rooms: #lobby (2) #tea (2)"),
    type(Cluster, C, "/knock #tea"),
    [await_row(Cluster, Node, "node03 knocks, from #lobby.") || Node <- [A, B]],
    type(Cluster, A, "/room lobby"),
    await_rooms(Cluster, C, [{<<"lobby">>, [A, C, D]}, {<<"tea">>, [B]}]),
    type(Cluster, B, "/room lobby"),
    await_row(Cluster, C, "#tea is closed."),
    Notices = [Text || {notice, "#tea" ++ _ = Text} <- rows(Cluster, C)],
    ?assertEqual(["#tea is open.", "#tea is closed."], Notices),
    return_to_lobby(Cluster).

a_room_closes_with_its_last_node_and_returns_with_it(Cluster) ->
    [A, _, _, D] = running(Cluster),
    type(Cluster, D, "/room attic"),
    await_row(Cluster, A, "#attic is open."),
    clear(Cluster, A),
    ok = barrel_p2p_test_cluster:kill_node(Cluster, D),
    await_row(Cluster, A, "#attic is closed."),
    ok = barrel_p2p_test_cluster:restart_node(Cluster, D),
    chat_test_window:open(Cluster, D),
    await_row(Cluster, A, "#attic is open."),
    await_row(Cluster, D, "#lobby is open."),
    type(Cluster, A, "/knock attic"),
    await_row(Cluster, D, "ada knocks"),
    return_to_lobby(Cluster).

%% One room is left during the cut, and must not return after it.
a_room_that_both_sides_of_a_cut_open_becomes_one(Cluster) ->
    [A, B, C, D] = Nodes = running(Cluster),
    type(Cluster, C, "/room attic"),
    type(Cluster, D, "/room cellar"),
    [await_row(Cluster, A, Row) || Row <- ["#attic is open.", "#cellar is open."]],
    clear(Cluster, A),
    type(Cluster, A, "/cut node02"),
    [await_row(Cluster, A, Row) || Row <- ["#attic is closed.", "#cellar is closed."]],
    [type(Cluster, Node, "/room tea") || Node <- [B, C]],
    await_rooms(Cluster, A, [{<<"lobby">>, [A]}, {<<"tea">>, [B]}]),
    await_rooms(Cluster, D, [{<<"cellar">>, [D]}, {<<"tea">>, [C]}]),
    type(Cluster, A, "/heal"),
    await_row(Cluster, A, "#cellar is open."),
    Merged = [{<<"cellar">>, [D]}, {<<"lobby">>, [A]}, {<<"tea">>, [B, C]}],
    [await_rooms(Cluster, Node, Merged) || Node <- Nodes],
    type(Cluster, A, "/knock tea"),
    [await_row(Cluster, Node, "ada knocks") || Node <- [B, C]],
    return_to_lobby(Cluster).

%% No map changes with the session, so only an event of the registry can update the other window.
a_room_follows_the_process_of_its_session(Cluster) ->
    [A, B | _] = running(Cluster),
    type(Cluster, B, "/room attic"),
    [await_row(Cluster, A, Row) || Row <- ["node02 went to #attic.", "#attic is open."]],
    clear(Cluster, A),
    ok = call(Cluster, B, supervisor, terminate_child, [chat_sup, chat_session]),
    await_row(Cluster, A, "#attic is closed."),
    {ok, _} = call(Cluster, B, supervisor, restart_child, [chat_sup, chat_session]),
    await_row(Cluster, A, "#attic is open."),
    ok = call(Cluster, B, fun() -> chat_session:attach(whereis(chat_test_window)) end, []),
    return_to_lobby(Cluster).

a_line_is_shown_only_in_its_room(Cluster) ->
    [A, B, C, _] = running(Cluster),
    type(Cluster, A, "/room files"),
    type(Cluster, A, "in another room"),
    await(Cluster, C, fun() -> chat_lines:rooms() =:= [<<"files">>, <<"lobby">>] end),
    ?assertNot(lists:member("<ada> in another room", history(Cluster, C))),
    type(Cluster, B, "/room #files"),
    await_row(Cluster, B, "<ada> in another room"),
    await_row(Cluster, A, "node02 went to #files.").

a_file_arrives_whole_and_replaces_none(Cluster) ->
    [A, B, C, _] = running(Cluster),
    First = rand:bytes(300000),
    send_file(Cluster, A, "my notes.txt", First),
    await_row(Cluster, B, "/my_notes.txt (293.0 KiB)"),
    await_row(Cluster, A, "node02 has received my notes.txt."),
    send_file(Cluster, A, "my notes.txt", <<>>),
    await_row(Cluster, B, "/my_notes-2.txt (0 B)"),
    Expected = #{"my_notes.txt" => First, "my_notes-2.txt" => <<>>},
    ?assert(Expected =:= call(Cluster, B, fun read_inbox/0, [])),
    ?assertEqual(#{}, call(Cluster, C, fun read_inbox/0, [])).

a_file_beyond_a_limit_is_refused(Cluster) ->
    [A, B | _] = running(Cluster),
    Before = call(Cluster, B, fun read_inbox/0, []),
    Refuse = fun(Limit, Answer) ->
        {ok, Default} = call(Cluster, B, application, get_env, [chat, Limit]),
        ok = call(Cluster, B, application, set_env, [chat, Limit, 3]),
        send_file(Cluster, A, "four", <<"1234">>),
        await_row(Cluster, A, "node02 did not receive four: " ++ Answer),
        ok = call(Cluster, B, application, set_env, [chat, Limit, Default])
    end,
    Refuse(max_file_bytes, "a file may have at most"),
    Refuse(max_inbox_bytes, "the inbox is full"),
    ?assert(Before =:= call(Cluster, B, fun read_inbox/0, [])).

the_chat_works_during_a_transfer_and_a_broken_one_leaves_no_file(Cluster) ->
    [A, B | _] = running(Cluster),
    Before = call(Cluster, B, fun read_inbox/0, []),
    Senders = [call(Cluster, A, fun start_endless_transfer/1, [B]) || _ <- lists:seq(1, 4)],
    send_file(Cluster, A, "fifth", <<"5">>),
    await_row(Cluster, A, "node02 did not receive fifth: the node is busy"),
    type(Cluster, A, "during the transfer"),
    await_row(Cluster, B, "<ada> during the transfer"),
    [call(Cluster, A, erlang, exit, [Sender, kill]) || Sender <- Senders],
    await_row(Cluster, B, "A file from ada was not received: the transfer was interrupted."),
    await(Cluster, B, fun() -> lists:sort(element(2, file:list_dir(chat_files:dir()))) =:= maps:keys(Before) end).

text_of_other_nodes_stays_text(Cluster) ->
    [A, B | _] = running(Cluster),
    Processes = call(Cluster, B, supervisor, which_children, [chat_sup]),
    ok = call(Cluster, A, fun write_hostile_entries/0, []),
    await_row(Cluster, B, "<eve> \\e[2J\\e]0;title\\x{7}\\r\\n\\x{9B}\\x{202E}\\x{FF}"),
    await_row(Cluster, B, "<eve> from the future"),
    await_row(Cluster, B, "eve is here"),
    await_row(Cluster, B, "#grüße is open."),
    type(Cluster, B, "/room"),
    await_row(Cluster, B, "#grüße (1)"),
    type(Cluster, B, "/who"),
    await_row(Cluster, B, "eve is in #files on \\e[31m@host"),
    send_file(Cluster, A, "..\e[2J", <<"x">>),
    await_row(Cluster, B, "/inbox/2J (1 B)"),
    Shown = lists:append([Text || {_, Text} <- rows(Cluster, B)]),
    ?assertEqual([], [Char || Char <- Shown, not barrel_p2p_text:is_printable(Char)]),
    ?assertEqual(nomatch, string:find(Shown, "malformed")),
    ?assertEqual(Processes, call(Cluster, B, supervisor, which_children, [chat_sup])).

wrong_input_gets_a_remedy(Cluster) ->
    [_, _, C, _] = running(Cluster),
    Answers = [
        {"/nick ada", "ada is taken."},
        {"/nick two words", "A name has 1 to 20"},
        {"/knock", "Name a room"},
        {"/knock nowhere", "No other person is in #nowhere."},
        {"/send", "Name a file"},
        {"/send /", "/ is not a file."},
        {"/cut nobody", "nobody is not here."},
        {"/heal", "This node has no cut."},
        {"/history x", "Give a number"},
        {"/", "There is no command /."},
        {"/help", "/quit"},
        {"//etc", "<node03> /etc"}
    ],
    [begin type(Cluster, C, Input), await_row(Cluster, C, Answer) end || {Input, Answer} <- Answers].

only_the_newest_lines_are_kept(Cluster) ->
    [_, _, C, D] = Nodes = running(Cluster),
    [ok = call(Cluster, Node, application, set_env, [chat, max_lines, 3]) || Node <- Nodes],
    [type(Cluster, C, Text) || Text <- ["one", "two", "three"]],
    await_row(Cluster, D, "<node03> three"),
    [await(Cluster, Node, fun() -> length(barrel_p2p:map_keys(chat_lines)) =:= 3 end) || Node <- Nodes],
    %% The third is the line from the future, in the other room.
    ?assertEqual(["<node03> two", "<node03> three"], history(Cluster, D)).

running(Cluster) ->
    barrel_p2p_test_cluster:running(Cluster).

await_everybody(Cluster) ->
    Nodes = running(Cluster),
    [await(Cluster, Node, fun() -> lists:sort([node() | maps:keys(chat_people:others())]) =:= Nodes end) || Node <- Nodes],
    [chat_test_window:sync(Cluster, Node) || Node <- Nodes].

%% Waits until a node sees exactly these rooms, with sessions on these nodes.
await_rooms(Cluster, Node, Expected) ->
    Nodes = fun(Room) -> lists:sort([node(Pid) || Pid <- chat_rooms:sessions(Room)]) end,
    await(Cluster, Node, fun() ->
        Found = [{Room, Nodes(Room)} || Room <- chat_rooms:list()],
        Found =:= Expected orelse {rooms, Found}
    end).

return_to_lobby(Cluster) ->
    Nodes = running(Cluster),
    [type(Cluster, Node, "/room lobby") || Node <- Nodes],
    [await_rooms(Cluster, Node, [{<<"lobby">>, Nodes}]) || Node <- Nodes],
    await_everybody(Cluster),
    [clear(Cluster, Node) || Node <- Nodes].

send_file(Cluster, Node, Name, Contents) ->
    Path = filename:join(barrel_p2p_test_cluster:dir(Cluster), Name),
    ok = file:write_file(Path, Contents),
    type(Cluster, Node, "/send " ++ Path).

%% The functions below run on a node.

%% Skips incomplete files.
read_inbox() ->
    Read = fun(Name) -> {ok, Contents} = file:read_file(filename:join(chat_files:dir(), Name)), Contents end,
    maps:from_list([{Name, Read(Name)} || Name <- filelib:wildcard("*", chat_files:dir()), hd(Name) =/= $.]).

%% Returns a process whose transfer was accepted and lacks its last byte.
start_endless_transfer(Node) ->
    {ok, Stream} = barrel_p2p_streams:open(chat_transfer:tag(), Node, #{active => false}),
    ok = barrel_p2p_streams:send(Stream, <<100001:64, 4:16, "half">>),
    {ok, <<0>>} = barrel_p2p_streams:recv(Stream, 1, 30000),
    ok = barrel_p2p_streams:send(Stream, <<0:100000/unit:8>>),
    Sender = spawn(timer, sleep, [infinity]),
    ok = barrel_p2p_streams:controlling_process(Stream, Sender),
    Sender.

write_hostile_entries() ->
    Rooms = [malformed, <<"\e[2Jmalformed">>, <<"malformed", 255>>, <<"grüße"/utf8>>],
    [ok = barrel_p2p:register_service({chat_room, Room}, whereis(init), #{}) || Room <- Rooms],
    Line = fun(Text) -> #{room => <<"files">>, nick => <<"eve">>, text => Text} end,
    {error, invalid_value} = chat_lines:add(<<"files">>, <<"\e[2J">>, <<"malformed">>),
    {error, invalid_value} = chat_lines:add(<<"files">>, <<"eve">>, binary:copy(<<"x">>, 4001)),
    ok = barrel_p2p:map_put(chat_lines, {no_timestamp, node()}, Line(<<"malformed">>)),
    ok = barrel_p2p:map_put(chat_people, "no node", #{room => <<"files">>, nick => <<"malformed">>}),
    ok = barrel_p2p:map_put(chat_people, '\e[31m@host', #{room => <<"files">>, nick => <<"eve">>}),
    ok = barrel_p2p:map_put(chat_lines, {barrel_p2p_hlc:from_binary(<<-1:64>>), node()}, Line(<<"from the future">>)),
    chat_lines:add(<<"files">>, <<"eve">>, <<"\e[2J\e]0;title\7\r\n", 16#9B/utf8, 16#202E/utf8, 255>>).
