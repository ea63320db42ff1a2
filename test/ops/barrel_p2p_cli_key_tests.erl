%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_cli_key_tests).

-include_lib("eunit/include/eunit.hrl").

%% Its base64 has characters that differ between the alphabets.
-define(KEY, <<16#fb, 16#ff, (binary:copy(<<16#ab, 16#5a>>, 15))/binary>>).

each_form_of_a_key_is_read_test_() ->
    [{Form, ?_assertEqual({ok, ?KEY}, barrel_p2p_cli_key:read(Form))} || Form <- texts()].

each_form_is_read_from_a_file_test_() ->
    Texts = [Text ++ End || Text <- texts(), End <- ["", "\n"]],
    Contents = [?KEY | lists:flatmap(fun encodings:accepted/1, Texts)],
    [?_assertEqual({ok, ?KEY}, with_file(Content, fun barrel_p2p_cli_key:read/1)) || Content <- Contents].

a_raw_key_that_looks_like_a_text_stays_the_same_key_test_() ->
    [?_assertEqual({ok, Key}, with_file(Key, fun barrel_p2p_cli_key:read/1)) || Key <- encodings:raw_keys()].

another_encoding_is_refused_with_the_file_and_the_cause_test_() ->
    [
        ?_test(with_file(Content, fun(File) ->
            {error, Why} = barrel_p2p_cli_key:read(File),
            ?assertNotEqual(nomatch, string:prefix(Why, File)),
            ?assertNotEqual(nomatch, string:find(Why, barrel_p2p_encoding:format_error(Cause)))
        end))
     || {Content, Cause} <- encodings:refused(hd(texts()))
    ].

invalid_keys_give_specific_errors_test_() ->
    AssertError = fun(Word, Expected) ->
        {error, Why} = barrel_p2p_cli_key:read(Word),
        ?assertNotEqual(nomatch, string:find(unicode:characters_to_list(Why), Expected), Why)
    end,
    [
        fun() -> AssertError("/nowhere/node.pub", "no such file") end,
        fun() -> AssertError("grün.pub", "no such file") end,
        fun() -> AssertError("/", "cannot be read") end,
        fun() -> AssertError(lists:duplicate(64, $g), "no key") end,
        fun() -> AssertError("", "no key") end
     | [fun() -> with_file(Content, fun(File) -> AssertError(File, "holds no key") end) end
        || Content <- [<<>>, <<"short">>, binary:copy(<<7>>, 33), binary:copy(<<"a">>, 100000)]]
    ].

texts() ->
    Hex = binary_to_list(binary:encode_hex(?KEY)),
    Pairs = pairs(Hex),
    Base64 = base64:encode_to_string(?KEY),
    Url = [case C of $+ -> $-; $/ -> $_; _ -> C end || C <- Base64],
    true = Url =/= Base64,
    [Hex, string:lowercase(Hex), lists:append(lists:join(":", Pairs)), lists:append(lists:join(" ", Pairs)), Base64, string:trim(Base64, trailing, "="), Url,
        string:trim(Url, trailing, "=")]
    .

pairs([A, B | Rest]) -> [[A, B] | pairs(Rest)];
pairs([]) -> [].

with_file(Content, Fun) ->
    Name = lists:concat(["barrel_p2p_cli_key_tests_", os:getpid(), "_", erlang:unique_integer([positive])]),
    File = filename:join(os:getenv("TMPDIR", "/tmp"), Name),
    ok = file:write_file(File, Content),
    try
        Fun(File)
    after
        ok = file:delete(File)
    end.
