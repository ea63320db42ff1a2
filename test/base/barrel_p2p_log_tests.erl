%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Tests the domain, format and level of log entries. This module is also a logger handler.
-module(barrel_p2p_log_tests).

-include_lib("eunit/include/eunit.hrl").

%% logger handler
-export([log/2]).

-spec log(logger:log_event(), map()) -> ok.
log(Event, #{config := #{test := Test}}) ->
    Test ! {event, Event},
    ok.

%%%===================================================================
%%% Reports
%%%===================================================================

a_report_is_a_map_in_our_domain_test() ->
    ok = logger:unset_module_level(barrel_p2p_log),
    with_handler(fun() ->
        ok = barrel_p2p_log:report(error, "it broke", #{file => <<"f">>, remedy => <<"fix it">>}),
        #{level := error, msg := {report, Report}, meta := Meta} = event(),
        ?assertEqual(#{what => <<"it broke">>, file => <<"f">>, remedy => <<"fix it">>}, Report),
        ?assertMatch(#{domain := [barrel_p2p], application := barrel_p2p, report_cb := _}, Meta),
        ?assertEqual(#{}, maps:with([mfa, file, line], Meta))
    end).

an_unexpected_message_is_logged_without_its_data_test() ->
    ok = logger:unset_module_level(barrel_p2p_log),
    with_handler(fun() ->
        Late = [{timeout, make_ref(), tick}, {'DOWN', make_ref(), process, self(), normal}, {make_ref(), reply}],
        lists:foreach(fun(Message) -> barrel_p2p_log:report_unexpected(?MODULE, Message) end, Late),
        {noreply, state} = barrel_p2p_log:handle_info({order, <<"secret">>}, state),
        #{level := warning, msg := {report, Report}} = event(),
        ?assertMatch(#{server := barrel_p2p_log, message := {order, '...'}}, Report)
    end).

a_report_is_one_line_with_the_remedy_last_test() ->
    ?assertEqual(
        "barrel_p2p: it broke, target: quic, a: 1, b: two, key: value, remedy: fix it",
        text(#{
            what => <<"it broke">>,
            b => <<"two">>,
            a => 1,
            remedy => <<"fix it">>,
            target => <<"quic">>,
            fields => #{<<"key">> => <<"value">>}
        })
    ).

invalid_utf8_is_shown_as_bytes_test() ->
    ?assertEqual("barrel_p2p: x, k: <<255,0>>", text(#{what => <<"x">>, k => <<255, 0>>})).

%% Any part of an entry may contain text from another node.
control_characters_are_escaped_test() ->
    Harmful = <<"\e[31m\n", 16#9B/utf8, 16#202E/utf8>>,
    Escaped = "\\e[31m\\n\\x{9B}\\x{202E}",
    Report = #{what => Harmful, a => Harmful, b => {code, Harmful}, c => "\e", fields => #{Harmful => Harmful}},
    ?assertEqual(
        lists:append(["barrel_p2p: ", Escaped, ", a: ", Escaped, ", b: code: ", Escaped, ", c: \"\\e\", ", Escaped, ": ", Escaped]),
        text(Report)
    ).

%% The cause comes at the end of a Rust error, after a path of any length.
a_rust_error_is_not_truncated_test() ->
    Path = binary:copy(<<"/directory">>, 40),
    ?assertEqual(
        unicode:characters_to_list(["barrel_p2p: x, k: disk_full: cannot write ", Path, ": no space"]),
        text(#{what => <<"x">>, k => {disk_full, <<"cannot write ", Path/binary, ": no space">>}})
    ).

%% OTP's default handler drops all domains but its own.
the_default_handler_lets_our_domain_through_test_() ->
    test_vm:test([], fun(Vm) ->
        ok = test_vm:call(Vm, barrel_p2p_log, report, [error, "seen"]),
        {ok, #{filter_default := stop, filters := Filters}} =
            test_vm:call(Vm, logger, get_handler_config, [default]),
        ?assertMatch({barrel_p2p, {_, {log, sub, [barrel_p2p]}}}, lists:keyfind(barrel_p2p, 1, Filters)),
        %% The filter is added only once.
        ok = test_vm:call(Vm, barrel_p2p_log, report, [error, "seen again"]),
        {ok, Again} = test_vm:call(Vm, logger, get_handler_config, [default]),
        ?assertEqual(Filters, maps:get(filters, Again))
    end).

filters_of_the_user_are_left_alone_test_() ->
    test_vm:test([], fun(Vm) ->
        Mine = [{mine, {fun logger_filters:level/2, {stop, lt, error}}}],
        ok = test_vm:call(Vm, logger, set_handler_config, [default, filters, Mine]),
        ok = test_vm:call(Vm, barrel_p2p_log, report, [error, "seen or not"]),
        {ok, #{filters := Filters}} = test_vm:call(Vm, logger, get_handler_config, [default]),
        ?assertEqual(Mine, Filters)
    end).

%%%===================================================================
%%% Levels
%%%===================================================================

an_invalid_level_is_refused_test_() ->
    [
        ?_assertEqual({error, bad_level}, barrel_p2p:set_log_level(Level))
     || Level <- [loud, emergency, "debug", 7]
    ].

the_stricter_of_notice_and_the_primary_level_applies_until_a_level_is_set_test() ->
    #{level := Before} = logger:get_primary_config(),
    Logged = fun(Primary) ->
        ok = logger:set_primary_config(level, Primary),
        Levels = [info, notice, warning, error],
        _ = [barrel_p2p_log:report(Level, "entry") || Level <- Levels],
        [Level || Level <- Levels, receive {event, #{level := Level}} -> true after 0 -> false end]
    end,
    ok = logger:unset_module_level(barrel_p2p_log),
    try
        with_rust_warning(fun(_Warn) ->
            ?assertEqual([error], Logged(error)),
            ?assertEqual([notice, warning, error], Logged(debug)),
            ok = barrel_p2p:set_log_level(info),
            ?assertEqual([info, notice, warning, error], Logged(error))
        end)
    after
        logger:set_primary_config(level, Before)
    end.

the_level_takes_effect_at_once_test() ->
    with_handler(fun() ->
        ok = barrel_p2p:set_log_level(debug),
        barrel_p2p_log:report(debug, "one"),
        ?assertMatch(#{level := debug, msg := {report, #{what := <<"one">>}}}, event()),
        ok = barrel_p2p:set_log_level(error),
        barrel_p2p_log:report(warning, "two"),
        barrel_p2p_log:report(error, "three"),
        ?assertMatch(#{msg := {report, #{what := <<"three">>}}}, event()),
        ok = barrel_p2p:set_log_level(none),
        barrel_p2p_log:report(error, "four"),
        ok = barrel_p2p:set_log_level(notice),
        barrel_p2p_log:report(notice, "five"),
        ?assertMatch(#{msg := {report, #{what := <<"five">>}}}, event())
    end).

%%%===================================================================
%%% Rust
%%%===================================================================

%% An invalid key file in the trust store makes Rust log one warning per listing.
events_of_rust_are_reports_in_our_domain_test() ->
    with_rust_warning(fun(Warn) ->
        Warn(),
        #{level := warning, msg := {report, Report}, meta := Meta} = event(),
        ?assertMatch([{fields, #{<<"file">> := _}}, {what, <<_/binary>>}], lists:sort(maps:to_list(Report))),
        ?assertEqual([barrel_p2p, native], maps:get(domain, Meta))
    end).

the_level_applies_to_rust_too_test() ->
    with_rust_warning(fun(Warn) ->
        ok = barrel_p2p:set_log_level(error),
        Warn(),
        ok = barrel_p2p:set_log_level(warning),
        Warn(),
        #{level := warning} = event(),
        %% The next entry is not a second warning.
        forwarded = await_forwarded(),
        ok = barrel_p2p_log:report(warning, "the end"),
        ?assertMatch(#{msg := {report, #{what := <<"the end">>}}}, event())
    end).

the_configured_level_applies_from_the_start_test() ->
    ok = application:set_env(barrel_p2p, log_level, error),
    try
        with_rust_warning(fun(Warn) ->
            Warn(),
            forwarded = await_forwarded(),
            ok = barrel_p2p_log:report(warning, "not logged"),
            ok = barrel_p2p_log:report(error, "logged"),
            ?assertMatch(#{msg := {report, #{what := <<"logged">>}}}, event())
        end)
    after
        application:unset_env(barrel_p2p, log_level)
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

with_rust_warning(Fun) ->
    ok = barrel_p2p_native:ensure_loaded(),
    Name = lists:concat(["barrel_p2p_log_", os:getpid(), "_", erlang:unique_integer([positive])]),
    Dir = filename:join(os:getenv("TMPDIR", "/tmp"), Name),
    {ok, Trust} = barrel_p2p_nif:trust_open(list_to_binary(Dir), tofu, 10),
    File = filename:join([Dir, "trusted", "no@key.pub"]),
    ok = filelib:ensure_dir(File),
    ok = file:write_file(File, "no key"),
    with_handler(fun() ->
        {ok, Log} = barrel_p2p_log:start_link(),
        try
            %% Earlier tests may have left entries in the queue of Rust.
            forwarded = await_forwarded(),
            ok = drop_events(),
            Fun(fun() -> {ok, _} = barrel_p2p_nif:trust_list(Trust) end)
        after
            ok = barrel_p2p:set_log_level(notice),
            unlink(Log),
            ok = gen_server:stop(Log),
            ok = file:del_dir_r(Dir)
        end
    end).

%% Waits until the log server has forwarded Rust's entries. The second call waits for the `next_batch' message that the server
%% sends to itself.
await_forwarded() ->
    barrel_p2p_log ! next_batch,
    {error, unknown_call} = gen_server:call(barrel_p2p_log, sync),
    {error, unknown_call} = gen_server:call(barrel_p2p_log, sync),
    forwarded.

text(Report) ->
    {Format, Args} = barrel_p2p_log:format_report(Report),
    lists:flatten(io_lib:format(Format, Args)).

with_handler(Fun) ->
    ok = logger:add_handler(?MODULE, ?MODULE, #{
        config => #{test => self()},
        filter_default => stop,
        filters => [{ours, {fun logger_filters:domain/2, {log, sub, [barrel_p2p]}}}]
    }),
    try
        Fun()
    after
        ok = logger:remove_handler(?MODULE),
        logger:unset_application_level(barrel_p2p),
        [logger:unset_module_level(M) || {M, _} <- logger:get_module_level()],
        drop_events()
    end.

event() ->
    receive
        {event, Event} -> Event
    after 5000 -> error(no_event)
    end.

drop_events() ->
    receive
        {event, _} -> drop_events()
    after 0 -> ok
    end.
