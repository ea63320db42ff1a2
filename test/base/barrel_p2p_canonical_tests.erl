%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc On every release, keys are encoded as on OTP 25.
%%%
%%% On OTP 25, the encoding of random terms is compared with `term_to_binary'. All releases also check the encodings
%%% that OTP 25 wrote to `barrel_p2p_canonical_tests_data/otp25.terms'. {@link write_reference/0} creates that file.
-module(barrel_p2p_canonical_tests).

-include_lib("eunit/include/eunit.hrl").

-export([write_reference/0]).

-define(REFERENCE, "barrel_p2p_canonical_tests_data/otp25.terms").

-spec write_reference() -> ok.
write_reference() ->
    "25" = erlang:system_info(otp_release),
    _ = rand:seed(exsss, 25),
    Written = [reference(random_term(3)) || _ <- lists:seq(1, 1000)],
    ok = file:write_file(reference_file(), term_to_binary(Written, [{compressed, 9}])).

key_test_() ->
    {setup, fun barrel_p2p_term:create_counters/0, [
        {timeout, 60, fun encodings_match_the_otp_25_reference/0},
        {timeout, 60, fun random_terms_are_encoded_as_on_otp_25/0},
        fun map_keys_are_in_term_order_at_every_depth/0,
        fun equal_terms_have_one_encoding/0,
        fun other_encodings_are_recognized/0,
        fun terms_that_cannot_be_read_have_a_reason/0,
        fun all_term_types_round_trip/0
    ]}.

encodings_match_the_otp_25_reference() ->
    {ok, File} = file:read_file(reference_file()),
    Written = binary_to_term(File),
    ?assertEqual(1000, length(Written)),
    [?assertEqual(Bytes, barrel_p2p_canonical:encode(binary_to_term(Bytes))) || Bytes <- Written],
    %% without maps in map keys, the standard encoding is the same on every release
    {Own, Others} = lists:partition(fun(Bytes) -> barrel_p2p_canonical:has_map_keys(binary_to_term(Bytes)) end, Written),
    ?assert(length(Own) > 50 andalso length(Others) > 500),
    [?assertEqual(Bytes, reference(binary_to_term(Bytes))) || Bytes <- Others].

random_terms_are_encoded_as_on_otp_25() ->
    Seed = erlang:unique_integer([positive]) bxor erlang:system_time(),
    _ = rand:seed(exsss, Seed),
    ?debugFmt("seed ~b", [Seed]),
    Terms = [random_term(3) || _ <- lists:seq(1, 3000)],
    ok = lists:foreach(fun assert_round_trip/1, Terms),
    case erlang:system_info(otp_release) of
        "25" -> [?assertEqual(reference(Term), barrel_p2p_canonical:encode(Term)) || Term <- Terms];
        _ -> ok
    end.

%% From OTP 26 on, the VM orders these keys by atom index, the newest atom last.
map_keys_are_in_term_order_at_every_depth() ->
    [Z, A] = [binary_to_atom(iolist_to_binary([C, integer_to_binary(erlang:unique_integer([positive]))])) || C <- "za"],
    Text = fun(Atom) -> atom_to_binary(Atom) end,
    Small = fun(Atom) -> [119, byte_size(Text(Atom)), Text(Atom)] end,
    Key = fun(Atom) -> [116, <<1:32>>, Small(Atom), 97, 0] end,
    Expected = iolist_to_binary([131, 104, 1, 116, <<2:32>>, Key(A), 97, 2, Key(Z), 97, 1]),
    ?assertEqual(Expected, barrel_p2p_canonical:encode({#{#{Z => 0} => 1, #{A => 0} => 2}})).

equal_terms_have_one_encoding() ->
    Negative = binary_to_term(<<131, 70, 1:1, 0:63>>),
    Fun = fun(Held) -> fun(X) -> {X, Held} end end,
    Process = self(),
    _ = spawn_link(fun() -> Process ! {made, Fun(0.0)} end),
    Made =
        receive
            {made, Other} -> Other
        end,
    Pairs = [
        {Negative, 0.0},
        {{a, [Negative | Negative]}, {a, [0.0 | 0.0]}},
        {#{Negative => {Negative}}, #{0.0 => {0.0}}},
        {#{#{Negative => 1} => 1, b => 2}, #{#{0.0 => 1} => 1, b => 2}},
        {maps:from_list([{Negative, 2}, {0.0, 1}]), #{0.0 => maps:get(0.0, maps:from_list([{Negative, 1}, {0.0, 1}]))}},
        {Fun(Negative), Made}
    ],
    [
        begin
            ?assertEqual(barrel_p2p_canonical:encode(Normal), barrel_p2p_canonical:encode(Term)),
            ?assertEqual(term_to_binary(Normal), term_to_binary(barrel_p2p_canonical:normalize(Term))),
            ?assertEqual({ok, Normal, barrel_p2p_canonical:encode(Term)}, barrel_p2p_canonical:decode(barrel_p2p_canonical:encode(Term)))
        end
     || {Term, Normal} <- lists:droplast(Pairs)
    ],
    {Held, _} = lists:last(Pairs),
    ?assertEqual(barrel_p2p_canonical:encode(Made), barrel_p2p_canonical:encode(Held)),
    %% these are different keys
    ?assertNotEqual(barrel_p2p_canonical:encode(1), barrel_p2p_canonical:encode(1.0)).

other_encodings_are_recognized() ->
    Canonical = barrel_p2p_canonical:encode(#{a => 1, b => 2}),
    Swapped = <<131, 116, 2:32, 119, 1, "b", 97, 2, 119, 1, "a", 97, 1>>,
    ?assertEqual({ok, #{a => 1, b => 2}, Canonical}, barrel_p2p_canonical:decode(Swapped)),
    ?assertEqual({ok, "ab", <<131, 107, 2:16, "ab">>}, barrel_p2p_canonical:decode(<<131, 108, 2:32, 97, $a, 97, $b, 106>>)),
    {ok, Zero, Positive} = barrel_p2p_canonical:decode(<<131, 70, 1:1, 0:63>>),
    ?assertEqual({<<0:64>>, <<131, 70, 0:64>>}, {<<Zero/float>>, Positive}).

terms_that_cannot_be_read_have_a_reason() ->
    ?assertEqual({error, malformed}, barrel_p2p_canonical:decode(<<131, 116, 2:32, 97, 1, 97, 1, 97, 1, 97, 1>>)),
    ?assertEqual({error, malformed}, barrel_p2p_canonical:decode(<<>>)).

all_term_types_round_trip() ->
    Terms = [self(), make_ref(), hd(erlang:ports()), fun lists:map/2, <<5:3>>, list_to_tuple(lists:seq(1, 300))],
    Wrapped = [#{Term => {Term, #{}}} || Term <- Terms],
    ok = lists:foreach(fun assert_round_trip/1, Terms ++ Wrapped).

assert_round_trip(Term) ->
    Bytes = barrel_p2p_canonical:encode(Term),
    ?assertEqual({ok, Term, Bytes}, barrel_p2p_canonical:decode(Bytes)).

%%%===================================================================
%%% Random terms
%%%===================================================================

reference_file() ->
    filename:join(filename:dirname(proplists:get_value(source, ?MODULE:module_info(compile))), ?REFERENCE).

reference(Term) ->
    term_to_binary(Term, [deterministic, {minor_version, 2}]).

random_term(0) ->
    random_leaf();
random_term(Depth) ->
    Some = fun(Count) -> [random_term(Depth - 1) || _ <- lists:seq(1, Count)] end,
    case rand:uniform(40) of
        N when N =< 16 -> random_leaf();
        N when N =< 20 -> Some(rand:uniform(4));
        N when N =< 24 -> list_to_tuple(Some(rand:uniform(4) - 1));
        N when N =< 26 -> Some(2) ++ random_leaf();
        %% more than 32 pairs have another representation in the VM
        27 -> maps:from_list([{random_term(min(1, Depth - 1)), random_leaf()} || _ <- lists:seq(1, 30 + rand:uniform(6))]);
        _ -> maps:from_list([{random_term(Depth - 1), random_term(Depth - 1)} || _ <- lists:seq(1, rand:uniform(5) - 1)])
    end.

random_leaf() ->
    case rand:uniform(12) of
        1 -> rand:uniform(3);
        2 -> float(rand:uniform(3));
        3 -> rand:uniform(1 bsl 70) - (1 bsl 69);
        4 -> (rand:uniform(1 bsl 64) - (1 bsl 63)) * 1.0;
        %% beyond 2^53 an integer and a float that compare equal may differ
        5 -> (1 bsl 53) + rand:uniform(3);
        6 -> float((1 bsl 53) + rand:uniform(3));
        7 -> rand:bytes(rand:uniform(4) - 1);
        8 -> <<(rand:uniform(100)):(rand:uniform(12))>>;
        9 -> [rand:uniform(256) - 1 || _ <- lists:seq(1, rand:uniform(4))];
        10 -> lists:nth(rand:uniform(6), [[], {}, #{}, 0, 0.0, -1]);
        _ -> random_atom()
    end.

random_atom() ->
    Letters = "zyba\x{e4}\x{436}\x{20ac}\x{1f600}",
    list_to_atom([lists:nth(rand:uniform(length(Letters)), Letters) || _ <- lists:seq(1, rand:uniform(3))]).
