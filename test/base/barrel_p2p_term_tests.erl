%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_term_tests).

-include_lib("eunit/include/eunit.hrl").

%% logger handler
-export([log/2]).

-spec log(logger:log_event(), map()) -> ok.
log(Event, #{config := Test}) ->
    Test ! {logged, Event},
    ok.

%% The counters are global to the VM, so each test gets new ones. Counters and budget are restored afterwards.
term_test_() ->
    {foreach, fun setup/0, fun cleanup/1, [
        {"every type of term round-trips", fun round_trip/0},
        {"a term has one encoding", fun one_encoding/0},
        {"a new atom is made within the budget and counted once", fun within_budget/0},
        {"beyond the budget a term is refused, and no atom made", fun beyond_budget/0},
        {"a term that costs too much leaves the rest of the budget", fun too_expensive/0},
        {"a budget of zero admits existing atoms", fun zero_budget/0},
        {"a compressed term is refused", fun compressed/0},
        {"trailing bytes are refused", fun trailing/0},
        {"no input raises an exception", fun no_input_raises/0},
        {"atoms are counted in every type of term", fun atoms_are_counted/0},
        {"existing atoms cost nothing", fun known_costs_nothing/0},
        {"a native record is decoded within the budget, where there are native records", fun native_records/0},
        {"a term that is far too large is recognized without encoding it", fun too_large/0},
        {"a refusal is logged once", fun logged_once/0},
        {"a refusal is logged again after the limit has changed", fun logged_for_each_limit/0}
    ]}.

setup() ->
    Before = persistent_term:get({barrel_p2p_term, counters}, undefined),
    _ = persistent_term:erase({barrel_p2p_term, counters}),
    ok = barrel_p2p_term:create_counters(),
    {Before, application:get_env(barrel_p2p, max_remote_atoms)}.

cleanup({Counters, Budget}) ->
    _ =
        case Counters of
            undefined -> persistent_term:erase({barrel_p2p_term, counters});
            _ -> persistent_term:put({barrel_p2p_term, counters}, Counters)
        end,
    case Budget of
        undefined -> application:unset_env(barrel_p2p, max_remote_atoms);
        {ok, Value} -> application:set_env(barrel_p2p, max_remote_atoms, Value)
    end.

budget(Atoms) ->
    application:set_env(barrel_p2p, max_remote_atoms, Atoms).

terms() ->
    [
        an_atom, 'höflich', '', 0, 255, 256, -1, 1 bsl 40, -(1 bsl 200), 1 bsl 3000, 1.5, -0.0,
        <<>>, <<"bytes">>, <<5:3>>, "text", [], [1000, a | b], {}, {a, {b, [c]}}, list_to_tuple(lists:seq(1, 300)),
        #{}, #{a => 1, "b" => #{}}, maps:from_list([{N, -N} || N <- lists:seq(1, 100)]),
        self(), make_ref(), hd(erlang:ports()), fun lists:map/2, fun(X) -> {X, ?MODULE} end
    ].

round_trip() ->
    [?assertEqual({ok, Term}, barrel_p2p_term:decode(barrel_p2p_term:encode(Term))) || Term <- terms()],
    ?assertEqual(
        #{new_atoms => 0, too_many_atoms => 0, native_records => 0, unreadable => 0},
        barrel_p2p_term:stats()
    ).

%% Every OTP release must produce these bytes.
one_encoding() ->
    ?assertEqual(<<131, 119, 2, "ok">>, barrel_p2p_term:encode(ok)),
    ?assertEqual(<<131, 119, 2, 195, 188>>, barrel_p2p_term:encode('ü')),
    ?assertEqual(<<131, 70, 1.5:64/float>>, barrel_p2p_term:encode(1.5)),
    ?assertEqual(<<131, 116, 2:32, 119, 1, "a", 97, 1, 119, 1, "b", 97, 2>>, barrel_p2p_term:encode(#{b => 2, a => 1})),
    Keys = [{N, N * N} || N <- lists:seq(1, 200)],
    ?assertEqual(
        barrel_p2p_term:encode(maps:from_list(Keys)),
        barrel_p2p_term:encode(maps:from_list(lists:reverse(Keys)))
    ).

%% An atom that this VM has never seen.
new_name() ->
    iolist_to_binary(["term_tests_", integer_to_list(erlang:unique_integer([positive])), "_", integer_to_list(rand:uniform(1 bsl 60))]).

utf8_atom(Name) -> <<119, (byte_size(Name)), Name/binary>>.

list_of(Atoms) -> <<131, 108, (length(Atoms)):32, (iolist_to_binary(Atoms))/binary, 106>>.

exists(Name) ->
    try binary_to_existing_atom(Name, utf8) of
        _ -> true
    catch
        error:badarg -> false
    end.

within_budget() ->
    budget(3),
    Name = new_name(),
    Bytes = list_of([utf8_atom(Name), utf8_atom(<<"ok">>), utf8_atom(Name)]),
    {ok, [Atom, ok, Atom]} = barrel_p2p_term:decode(Bytes),
    ?assertEqual(Name, atom_to_binary(Atom, utf8)),
    {ok, [Atom, ok, Atom]} = barrel_p2p_term:decode(Bytes),
    ?assertMatch(#{new_atoms := 1, too_many_atoms := 0}, barrel_p2p_term:stats()).

beyond_budget() ->
    budget(1),
    {ok, _} = barrel_p2p_term:decode(<<131, (utf8_atom(new_name()))/binary>>),
    Name = new_name(),
    ?assertEqual({error, too_many_atoms}, barrel_p2p_term:decode(<<131, (utf8_atom(Name))/binary>>)),
    ?assertNot(exists(Name)),
    ?assertMatch(#{new_atoms := 1, too_many_atoms := 1}, barrel_p2p_term:stats()).

too_expensive() ->
    budget(2),
    Names = [new_name() || _ <- lists:seq(1, 3)],
    ?assertEqual({error, too_many_atoms}, barrel_p2p_term:decode(list_of([utf8_atom(N) || N <- Names]))),
    ?assertEqual([], lists:filter(fun exists/1, Names)),
    [A, B, _] = Names,
    ?assertMatch({ok, [_, _]}, barrel_p2p_term:decode(list_of([utf8_atom(A), utf8_atom(B)]))).

zero_budget() ->
    budget(0),
    ?assertEqual({ok, {known, atoms}}, barrel_p2p_term:decode(barrel_p2p_term:encode({known, atoms}))),
    ?assertEqual({error, too_many_atoms}, barrel_p2p_term:decode(<<131, (utf8_atom(new_name()))/binary>>)).

compressed() ->
    Bytes = term_to_binary(lists:duplicate(1000, 1000), [compressed]),
    ?assertMatch(<<131, 80, _/binary>>, Bytes),
    ?assertEqual({error, compressed}, barrel_p2p_term:decode(Bytes)).

trailing() ->
    ?assertEqual({error, malformed}, barrel_p2p_term:decode(<<(barrel_p2p_term:encode(ok))/binary, 0>>)),
    New = <<131, (utf8_atom(new_name()))/binary, 0>>,
    ?assertEqual({error, malformed}, barrel_p2p_term:decode(New)).

no_input_raises() ->
    budget(0),
    Encoded = [barrel_p2p_term:encode(Term) || Term <- terms()],
    Cut = [binary:part(Bytes, 0, Size) || Bytes <- Encoded, Size <- lists:seq(0, min(200, byte_size(Bytes) - 1))],
    [?assertMatch({error, _}, barrel_p2p_term:decode(Bytes)) || Bytes <- Cut],
    Any = [<<131, (rand:bytes(rand:uniform(40)))/binary>> || _ <- lists:seq(1, 20000)],
    Tags = [<<131, Tag, Byte, (rand:bytes(8))/binary>> || Tag <- lists:seq(0, 255), Byte <- [0, 1, 2, 255]],
    [?assertMatch({_, _}, barrel_p2p_term:decode(Bytes)) || Bytes <- Any ++ Tags].

atoms_are_counted() ->
    Atom = fun() -> utf8_atom(new_name()) end,
    Latin1 = <<(new_name())/binary, 252>>,
    One = [
        Atom(),
        <<118, (byte_size(Latin1)):16, Latin1/binary>>,
        <<115, (byte_size(Latin1)), Latin1/binary>>,
        <<100, (byte_size(Latin1)):16, Latin1/binary>>,
        <<104, 3, 97, 1, (Atom())/binary, 106>>,
        <<105, 1:32, (Atom())/binary>>,
        <<108, 1:32, 106, (Atom())/binary>>,
        <<116, 1:32, (Atom())/binary, 109, 2:32, "ab">>,
        <<88, (Atom())/binary, 1:32, 0:32, 1:32>>,
        <<103, (Atom())/binary, 1:32, 0:32, 1>>,
        <<89, (Atom())/binary, 1:32, 1:32>>,
        <<120, (Atom())/binary, 1:64, 1:32>>,
        <<102, (Atom())/binary, 1:32, 1>>,
        <<90, 2:16, (Atom())/binary, 1:32, 1:32, 2:32>>,
        <<114, 2:16, (Atom())/binary, 1, 1:32, 2:32>>,
        <<101, (Atom())/binary, 1:32, 1>>
    ],
    [?assertEqual({ok, 1}, barrel_p2p_term:cost(<<131, Bytes/binary>>)) || Bytes <- One],
    Export = <<131, 113, (Atom())/binary, (Atom())/binary, 97, 0>>,
    ?assertEqual({ok, 3}, barrel_p2p_term:cost(Export)),
    Fun = fun() -> ok end,
    <<131, 112, _Size:32, Fixed:25/binary, 119, Size, _:Size/binary, Rest/binary>> = term_to_binary(Fun, [{minor_version, 2}]),
    Foreign = <<(Atom())/binary, Rest/binary>>,
    ?assertEqual({ok, 1}, barrel_p2p_term:cost(<<131, 112, 0:32, Fixed/binary, Foreign/binary>>)).

known_costs_nothing() ->
    Free = [Term || Term <- terms(), not is_function(Term)],
    [?assertEqual({ok, 0}, barrel_p2p_term:cost(barrel_p2p_term:encode(Term))) || Term <- Free].

native_records() ->
    budget(4),
    [Module, Name, Field, Value] = Names = [new_name() || _ <- lists:seq(1, 4)],
    Record = iolist_to_binary([131, <<67, 1:32, 1>> | [utf8_atom(N) || N <- Names]]),
    case list_to_integer(erlang:system_info(otp_release)) >= 29 of
        true ->
            ?assertEqual({ok, 4}, barrel_p2p_term:cost(Record)),
            {ok, Term} = barrel_p2p_term:decode(Record),
            Shown = unicode:characters_to_binary(io_lib:format("~p", [Term])),
            [?assertNotEqual(nomatch, binary:match(Shown, N)) || N <- [Module, Name, Field, Value]],
            ?assertMatch(#{new_atoms := 4}, barrel_p2p_term:stats()),
            ?assertEqual({ok, Term, Record}, barrel_p2p_canonical:decode(Record)),
            Other = iolist_to_binary([131, <<67, 0:32, 0>>, utf8_atom(new_name()), utf8_atom(Name)]),
            ?assertEqual({error, too_many_atoms}, barrel_p2p_term:decode(Other));
        false ->
            ?assertEqual({error, native_record}, barrel_p2p_term:decode(Record)),
            ?assertNot(barrel_p2p_term:is_affordable(Record)),
            ?assertEqual([], lists:filter(fun exists/1, Names)),
            ?assertMatch(#{new_atoms := 0, native_records := 1, unreadable := 0}, barrel_p2p_term:stats())
    end.

too_large() ->
    %% the VM overestimates the size most for the smallest terms
    Small = ['', <<>>, <<1:1>>, 'é', 1, 1.5, {}, [], #{}, self(), fun lists:map/2],
    Lists = [lists:duplicate(1000, Term) || Term <- Small],
    [?assertNot(barrel_p2p_term:is_larger(List, byte_size(barrel_p2p_term:encode(List)))) || List <- Lists],
    ?assert(barrel_p2p_term:is_larger({<<0:(100 bsl 23)>>}, 61440)),
    ?assert(barrel_p2p_term:is_larger(lists:seq(1000, 100000), 61440)).

logged_once() ->
    budget(0),
    with_log(fun() ->
        [{error, too_many_atoms} = decode_new_atom() || _ <- lists:seq(1, 3)],
        ?assertEqual(1, logged(0))
    end).

logged_for_each_limit() ->
    budget(0),
    with_log(fun() ->
        {error, too_many_atoms} = decode_new_atom(),
        budget(1),
        {ok, _} = decode_new_atom(),
        [{error, too_many_atoms} = decode_new_atom() || _ <- lists:seq(1, 3)],
        ?assertEqual(2, logged(0))
    end).

decode_new_atom() ->
    barrel_p2p_term:decode(<<131, (utf8_atom(new_name()))/binary>>).

with_log(Test) ->
    ok = logger:add_handler(?MODULE, ?MODULE, #{config => self()}),
    try
        Test()
    after
        logger:remove_handler(?MODULE)
    end.

logged(Count) ->
    receive
        {logged, #{msg := {report, #{remedy := _}}}} -> logged(Count + 1);
        {logged, _} -> logged(Count)
    after 0 -> Count
    end.
