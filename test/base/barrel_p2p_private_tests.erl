%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_private_tests).

-include_lib("eunit/include/eunit.hrl").
-include_lib("kernel/include/file.hrl").

a_path_has_its_mode_when_it_is_first_seen_test() ->
    Write = fun(File) -> barrel_p2p_private:write_file(File, "secret") end,
    with_dir(fun(Dir) ->
        [
            ?assertEqual(Mode, first_mode(Create, lists:concat([Dir, "/$(a) \"", Mode, Round])))
         || {Create, Mode} <- [{fun barrel_p2p_private:make_dir/1, 8#700}, {Write, 8#600}],
            Round <- lists:seq(1, 10)
        ]
    end).

an_existing_path_is_refused_and_stays_test() ->
    with_dir(fun(Dir) ->
        File = filename:join(Dir, "file"),
        ok = barrel_p2p_private:write_file(File, "first"),
        ?assertMatch({error, _}, barrel_p2p_private:write_file(File, "second")),
        ?assertEqual({error, "file exists"}, barrel_p2p_private:make_dir(File)),
        Link = filename:join(Dir, "link"),
        ok = file:make_symlink("/dev/null", Link),
        ?assertEqual({error, "file exists"}, barrel_p2p_private:write_file(Link, "second")),
        ?assertEqual({ok, <<"first">>}, file:read_file(File))
    end).

nodes_that_start_together_all_get_their_socket_test_() ->
    test_vm:test(["-pa", filename:dirname(code:which(?MODULE))], fun(Vm) ->
        Round = fun(Dir) -> test_vm:call(Vm, erlang, apply, [fun listen_together/1, [Dir]]) end,
        [?assertEqual([], with_dir(Round)) || _ <- lists:seq(1, 10)]
    end).

%% Returns the errors.
listen_together(Dir) ->
    true = os:putenv("XDG_RUNTIME_DIR", Dir),
    Results = cluster:parallel(lists:duplicate(8, fun barrel_p2p_admin_socket:listen/0)),
    [Result || Result <- Results, element(1, Result) =/= ok].

first_mode(Create, Path) ->
    [Mode, ok] = cluster:parallel([fun() -> await_mode(Path) end, fun() -> Create(Path) end]),
    Mode.

await_mode(Path) ->
    case file:read_file_info(Path, [raw]) of
        {ok, #file_info{mode = Mode}} -> Mode band 8#777;
        {error, enoent} -> await_mode(Path)
    end.

with_dir(Fun) ->
    Dir = string:trim(os:cmd("mktemp -d /tmp/bp2p.XXXXXX")),
    try
        Fun(Dir)
    after
        file:del_dir_r(Dir)
    end.
