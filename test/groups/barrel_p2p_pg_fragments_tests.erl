%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Splitting messages for the tree, and the limits of the buffer that joins them.
-module(barrel_p2p_pg_fragments_tests).

-include_lib("eunit/include/eunit.hrl").

-define(M, barrel_p2p_pg_fragments).

a_message_is_complete_with_its_last_fragment_in_any_order_test() ->
    [
        begin
            Message = binary:part(binary:copy(<<"0123456789A">>, Size div 11 + 1), 0, Size),
            {Messages, Buffer} = add(Order(split(1, Message)), ?M:new()),
            ?assert(Messages =:= [Message]),
            ?assert(?M:is_empty(Buffer))
        end
     || Size <- [1, 57344, 57345, 2 * 57344, ?M:max_bytes()], Order <- [fun(List) -> List end, fun lists:reverse/1]
    ].

messages_do_not_mix_and_a_repeated_fragment_completes_none_test() ->
    [A, B] = [binary:copy(<<Byte>>, 60000) || Byte <- "ab"],
    {[A1, A2], [B1, B2]} = {split(1, A), split(2, B)},
    ?assert(element(1, add([A1, A1, B2, B1, A2], ?M:new())) =:= [B, A]).

an_incomplete_message_survives_one_rotation_after_each_fragment_test() ->
    [First, Second, Third] = split(1, <<0:150000/unit:8>>),
    {[], One} = add([First], ?M:new()),
    {[], Two} = add([Second], ?M:rotate(One)),
    ?assertMatch({[_], _}, add([Third], ?M:rotate(Two))),
    ?assert(?M:is_empty(?M:rotate(?M:rotate(Two)))).

a_full_buffer_drops_the_oldest_messages_test() ->
    Message = <<0:60000/unit:8>>,
    Full = lists:foldl(fun(Id, Buffer) -> element(2, add([hd(split(Id, Message))], Buffer)) end, ?M:new(), lists:seq(1, 1300)),
    ?assert(erlang:external_size(Full) < 66 bsl 20),
    ?assertEqual([0, 1], [length(element(1, add(tl(split(Id, Message)), Full))) || Id <- [1, 1000]]).

an_invalid_fragment_is_not_stored_test() ->
    Fragments = [<<-1:32, 1:128, Count:16, Index:16, 0:Size/unit:8>> || {Count, Index, Size} <- [{0, 0, 1}, {2, 2, 1}, {1000, 0, 1}, {2, 0, 57345}]],
    ?assert(?M:is_empty(element(2, add([<<-1:32>> | Fragments], ?M:new())))).

split(Id, Message) ->
    [iolist_to_binary(Fragment) || Fragment <- ?M:split(<<Id:128>>, Message)].

add(Fragments, Buffer) ->
    {Results, Last} = lists:mapfoldl(fun ?M:add/2, Buffer, Fragments),
    {[Message || {ok, Message} <- Results], Last}.
