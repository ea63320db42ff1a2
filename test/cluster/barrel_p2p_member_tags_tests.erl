%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Member tags on a single node, with the real native library. The tests supply the entries of other nodes.
-module(barrel_p2p_member_tags_tests).

-include_lib("eunit/include/eunit.hrl").

-define(SPACE, barrel_p2p_entries:space(tags, <<>>)).

member_tags_test_() ->
    Cases = [
        fun set_replaces_the_configured_tags_and_keeps_those_of_the_library/0,
        fun invalid_tags_are_refused_and_change_nothing/0,
        fun the_largest_tags_are_read_by_other_nodes/0,
        fun members_are_filtered_by_all_given_tags/0,
        fun tags_of_other_nodes_create_no_atoms/0,
        fun a_malformed_entry_has_no_tags/0,
        fun a_lookup_prefers_holders_with_the_tags_of_this_node/0,
        fun tags_and_candidacies_have_room_in_a_full_registry/0,
        fun the_tool_and_the_page_show_tags_as_printable_text/0
    ],
    {foreach, fun start/0, fun test_groups:stop/1, [{spawn, {timeout, 120, Case}} || Case <- Cases]}.

start() ->
    _ = application:load(barrel_p2p),
    ok = application:set_env(barrel_p2p, member_tags, #{zone => "eu-1"}),
    Sup = test_groups:start(),
    ok = application:unset_env(barrel_p2p, member_tags),
    Sup.

without_the_application_a_node_has_no_tags_test() ->
    ?assertEqual({error, not_started}, barrel_p2p:set_member_tags(#{})),
    ?assertEqual([], barrel_p2p:members(#{tags => #{otp => erlang:system_info(otp_release)}})).

set_replaces_the_configured_tags_and_keeps_those_of_the_library() ->
    {ok, Version} = application:get_key(barrel_p2p, vsn),
    Library = #{version => list_to_binary(Version), otp => list_to_binary(erlang:system_info(otp_release))},
    ?assertEqual(Library#{zone => <<"eu-1">>}, own()),
    ok = barrel_p2p:set_member_tags(#{city => [16#141, 16#F3, $d, 16#17A]}),
    ?assertEqual(Library#{city => <<16#141/utf8, 16#F3/utf8, "d", 16#17A/utf8>>}, own()).

invalid_tags_are_refused_and_change_nothing() ->
    Before = own(),
    Invalid = [[zone], #{<<"zone">> => <<"a">>}, #{zone => nil}, #{zone => 1}, #{zone => <<255>>}, #{zone => [a]}],
    Cases =
        [{Tags, invalid_tags} || Tags <- Invalid] ++
            [{#{Key => <<"1">>}, reserved_key} || Key <- [version, otp]] ++ [{#{zone => binary:copy(<<"a">>, 509)}, too_large}],
    _ = [
        begin
            ?assertEqual({error, Reason}, barrel_p2p:set_member_tags(Tags)),
            ?assertMatch({error, [#{key := member_tags, problem := invalid}]}, barrel_p2p_config:validate([{member_tags, Tags}]))
        end
     || {Tags, Reason} <- Cases
    ],
    ?assertEqual(Before, own()).

%% The shortest keys give the longest encoding.
the_largest_tags_are_read_by_other_nodes() ->
    Keys = [[] | [[Char] || Char <- lists:seq(0, 127)]] ++ [[Char] || Char <- lists:seq(128, 128 + 191)],
    _ = [
        begin
            ok = barrel_p2p:set_member_tags(Tags),
            add_member(a@h, barrel_p2p_term:encode(barrel_p2p_member_tags:lookup(node()))),
            ?assertEqual({map_size(Tags) + 2, own()}, {map_size(tags(a@h)), tags(a@h)})
        end
     || Tags <- [#{zone => binary:copy(<<"a">>, 508)}, maps:from_keys([list_to_atom(Key) || Key <- Keys], <<>>)]
    ].

members_are_filtered_by_all_given_tags() ->
    add_member(a@h, #{<<"zone">> => <<"eu-1">>, <<"role">> => <<"web">>}),
    add_member(b@h, #{<<"zone">> => <<"eu-2">>, <<"role">> => <<"web">>}),
    add_member(released@h, none),
    Members = fun(Filter) -> barrel_p2p:members(#{tags => Filter}) end,
    ?assertEqual([a@h, node()], Members(#{zone => <<"eu-1">>})),
    ?assertEqual([a@h], Members(#{zone => "eu-1", <<"role">> => <<"web">>})),
    ?assertEqual([], Members(#{rack => <<>>})),
    ?assertEqual([barrel_p2p:members(), barrel_p2p:members()], [Members(#{}), barrel_p2p:members(#{})]),
    ?assertEqual(#{}, tags(released@h)),
    test_groups:report([test_groups:entry_down(?SPACE, a@h, 0)]),
    ?assertEqual([b@h], Members(#{role => <<"web">>})),
    _ = [?assertError(badarg, barrel_p2p:members(Options)) || Options <- [#{zone => <<"a">>}, #{tags => [zone]}, #{tags => #{zone => a}}]].

tags_of_other_nodes_create_no_atoms() ->
    Name = <<"tag_", (integer_to_binary(erlang:unique_integer([positive])))/binary>>,
    Long = binary:copy(<<"k">>, 300),
    add_member(a@h, #{Name => <<"1">>, Long => <<"2">>, <<"zone">> => Name}),
    add_member(b@h, <<131, 116, 1:32, 119, (byte_size(Name)), Name/binary, 109, 0:32>>),
    ?assertEqual({#{Name => <<"1">>, Long => <<"2">>, zone => Name}, #{}}, {tags(a@h), tags(b@h)}),
    ?assertError(badarg, binary_to_existing_atom(Name)).

a_malformed_entry_has_no_tags() ->
    Zone = fun(Value) -> #{<<"zone">> => Value} end,
    Compressed = term_to_binary(Zone(<<0:100000/unit:8>>), [compressed]),
    _ = [
        begin
            add_member(a@h, Entry),
            ?assertEqual(#{}, tags(a@h), Entry)
        end
     || Entry <- [<<>>, <<131, 116>>, term_to_binary([]), Compressed, #{zone => <<"a">>}, #{<<255>> => <<>>}] ++
            [Zone(Value) || Value <- ["a", a, <<255>>, <<1:1>>, <<0:5000/unit:8>>]]
    ].

a_lookup_prefers_holders_with_the_tags_of_this_node() ->
    Chosen = fun(Options) ->
        Results = [barrel_p2p:whereis_service(name, Options) || _ <- lists:seq(1, 300)],
        lists:usort([node(element(tuple_size(Result), Result)) || Result <- Results])
    end,
    add_holder(a@h, #{<<"zone">> => <<"eu-1">>, <<"rack">> => <<"1">>}),
    add_holder(b@h, #{<<"zone">> => <<"eu-1">>, <<"rack">> => <<"2">>}),
    add_holder(c@h, #{<<"zone">> => <<"eu-2">>, <<"rack">> => <<"1">>}),
    add_holder(d@h, none),
    All = [a@h, b@h, c@h, d@h],
    ?assertEqual([[a@h, b@h], [a@h, b@h], All, All], [Chosen(#{prefer => Keys}) || Keys <- [[zone], [zone, rack], [rack], []]]),
    %% no holder has a link
    ?assertEqual([All, [a@h, b@h]], [Chosen(#{strategy => nearest, prefer => Keys}) || Keys <- [[], [zone]]]),
    ok = barrel_p2p:set_member_tags(#{zone => <<"eu-3">>}),
    ?assertEqual(All, Chosen(#{prefer => [zone]})),
    ok = barrel_p2p:set_member_tags(#{zone => <<"eu-1">>, rack => <<"1">>}),
    ?assertEqual([a@h], Chosen(#{prefer => [zone, rack]})),
    ok = barrel_p2p:register_service(name),
    ?assertEqual([a@h, b@h, node()], Chosen(#{prefer => [zone]})),
    ?assertEqual([node()], Chosen(#{prefer => [zone], strategy => local_first})),
    _ = [?assertError(badarg, barrel_p2p:whereis_service(unknown, #{prefer => Keys})) || Keys <- [zone, ["zone"]]].

%% Memberships fill the registry faster than services do.
tags_and_candidacies_have_room_in_a_full_registry() ->
    {ok, _} = barrel_p2p_pg:start(s),
    ok = barrel_p2p_pg:join(s, g, lists:duplicate(test_groups:room() - 1, self())),
    ?assertEqual([ok, {error, full}], [barrel_p2p:register_service(Name) || Name <- [last, beyond]]),
    ok = barrel_p2p:set_member_tags(#{zone => <<"eu-9">>}),
    ?assertMatch({ok, _}, barrel_p2p:lead(job)),
    ?assertMatch(#{unpublished := 0}, barrel_p2p_entries:stats()).

the_tool_and_the_page_show_tags_as_printable_text() ->
    add_member(a@h, #{<<"zone">> => <<"eu-1">>, <<"otp">> => <<"27">>}),
    add_member(b@h, #{<<"zone">> => <<"\e[2J">>}),
    add_member(c@h, none),
    {ok, Rows} = barrel_p2p_admin_commands:run("members", [], 1000),
    ?assertEqual(
        <<"NODE  TAGS\na@h   zone=eu-1, otp=27\nb@h   <<\"zone=\\e[2J\">>\nc@h   -\n">>,
        unicode:characters_to_binary(barrel_p2p_cli_show:text([node, tags], Rows))
    ),
    ?assertNotEqual(nomatch, string:find(barrel_p2p_cli_show:json(Rows), "\"tags\":{\"otp\":\"27\",\"zone\":\"eu-1\"}")),
    #{members := #{rows := [_Own | Others]}} = barrel_p2p_page_state:read(),
    ?assertEqual([<<"zone=eu-1, otp=27">>, <<"<<\"zone=\\e[2J\">>">>, <<>>], [Tags || #{tags := Tags} <- Others]).

own() ->
    barrel_p2p_tags:to_user(barrel_p2p_member_tags:lookup(node())).

tags(Node) ->
    {ok, #{tags := Tags}} = barrel_p2p:member_info(Node),
    Tags.

add_member(Node, none) ->
    barrel_p2p_directory:put(Node, #{key => <<0:256>>, addresses => [], incarnation => 1, hidden => false, status => up});
add_member(Node, Tags) when is_map(Tags) ->
    add_member(Node, term_to_binary(Tags));
add_member(Node, Encoded) ->
    ok = add_member(Node, none),
    test_groups:report([test_groups:entry_up(?SPACE, Node, 0, Encoded)]).

add_holder(Node, Tags) ->
    ok = add_member(Node, Tags),
    Entry = barrel_p2p_services:entry(test_groups:remote_pid(Node, 1), #{}),
    [_] = barrel_p2p_services:apply_event({service_up, atom_to_binary(Node), barrel_p2p_canonical:encode(name), Entry}).
