%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_encoding_tests).

-include_lib("eunit/include/eunit.hrl").

-define(TEXT, <<"grün 😀\n"/utf8>>).

each_form_gives_its_text_test_() ->
    [
        ?_test(begin
            {ok, Text} = barrel_p2p_encoding:decode(Bytes),
            ?assertEqual(?TEXT, binary:replace(Text, <<"\r\n">>, <<"\n">>))
        end)
     || Bytes <- encodings:accepted(?TEXT)
    ].

any_other_form_gives_its_cause_test_() ->
    [?_assertEqual({error, Cause}, barrel_p2p_encoding:decode(Bytes)) || {Bytes, Cause} <- encodings:refused(?TEXT)].

contacts_and_a_token_from_a_file_are_decoded_test_() ->
    [
        ?_assertEqual({ok, Expected}, barrel_p2p_config_types:check(Type, Value))
     || {Type, Text, Expected} <- [
            {contacts, "a@web1\nweb2\n", [a@web1, {dns, "web2"}]},
            {optional_token, "bp2p_token_a", <<"bp2p_token_a">>}
        ],
        Value <- [[16#FEFF | Text] | encodings:accepted(Text)]
    ].

contacts_and_a_token_in_another_encoding_are_refused_with_the_cause_test_() ->
    [
        ?_test(begin
            {error, Report} = barrel_p2p_config:validate([{Key, Bytes}]),
            Message = barrel_p2p_config:format_error(Report),
            ?assertNotEqual(nomatch, string:find(Message, barrel_p2p_encoding:format_error(Cause)))
        end)
     || Key <- [contact_nodes, token], {Bytes, Cause} <- encodings:refused("web1")
    ].

a_path_and_a_secret_keep_their_mark_test_() ->
    Marked = <<16#FEFF/utf8, "0123456789abcdef">>,
    [?_assertEqual({ok, Marked}, barrel_p2p_config_types:check(Type, Marked)) || Type <- [directory, optional_secret]].
