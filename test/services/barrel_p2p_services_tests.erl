%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The service tables, and the changes that they report for subscribers.
-module(barrel_p2p_services_tests).

-include_lib("eunit/include/eunit.hrl").

-define(A, <<"a@there">>).
-define(B, <<"b@there">>).

services_test_() ->
    Cases = [
        fun each_change_of_an_entry_is_reported_once/0,
        fun a_name_has_one_entry_per_node/0,
        fun the_process_of_this_node_comes_first/0,
        fun a_removal_reports_its_reason/0,
        fun a_removal_without_a_node_name_uses_the_node_of_the_pid/0,
        fun an_exit_note_removes_the_entry_and_expires_silently/0,
        fun an_exit_note_contains_only_standard_reasons/0,
        fun a_replaced_process_is_reported_as_down_and_registered/0,
        fun names_that_compare_equal_are_distinct/0,
        fun a_name_is_found_in_every_encoding/0,
        fun negative_zero_is_zero_in_a_name/0,
        fun a_node_cannot_register_a_process_of_another_node/0,
        fun an_undecodable_entry_is_refused/0,
        fun a_reset_reports_only_differences/0,
        fun local_services_need_no_confirmation_by_other_nodes/0,
        {timeout, 60, fun the_two_writers_of_a_row_do_not_disturb_each_other/0},
        fun an_entry_beyond_the_atom_budget_is_hidden/0,
        fun a_removed_hidden_entry_is_forgotten/0,
        fun a_new_value_beyond_the_budget_removes_the_old_one/0
    ],
    {foreach, fun start/0, fun stop/1, Cases}.

without_the_application_there_are_no_services_test() ->
    ?assertEqual([], barrel_p2p_services:pids(name)),
    ?assertEqual([], barrel_p2p_services:entries(name)),
    ?assertEqual([], barrel_p2p_services:names()),
    ?assertEqual([], barrel_p2p_services:own()).

each_change_of_an_entry_is_reported_once() ->
    Pid = pid(?A, 1),
    ?assertEqual([{service_registered, name, a@there}], up(?A, name, Pid, #{})),
    ?assertEqual([], up(?A, name, Pid, #{})),
    ?assertEqual([{service_updated, name, a@there}], up(?A, name, Pid, #{v => 1})),
    ?assertEqual([{Pid, #{v => 1}}], barrel_p2p_services:entries(name)),
    ?assertEqual([{service_unregistered, name, a@there}], down(?A, name, Pid, removed)),
    ?assertEqual([], down(?A, name, Pid, removed)),
    ?assertEqual([], barrel_p2p_services:names()).

a_name_has_one_entry_per_node() ->
    {A, B} = {pid(?A, 1), pid(?B, 1)},
    _ = up(?A, name, A, #{of_node => a}),
    _ = up(?B, name, B, #{of_node => b}),
    ?assertEqual([{A, #{of_node => a}}, {B, #{of_node => b}}], lists:sort(barrel_p2p_services:entries(name))),
    ?assertEqual([name], barrel_p2p_services:names()),
    ?assertEqual([{service_unregistered, name, a@there}], down(?A, name, A, removed)),
    ?assertEqual([{B, #{of_node => b}}], barrel_p2p_services:entries(name)).

the_process_of_this_node_comes_first() ->
    _ = up(?A, name, pid(?A, 1), #{}),
    _ = barrel_p2p_services:insert_own(name, self(), #{mine => true}),
    _ = up(?B, name, pid(?B, 1), #{}),
    ?assertEqual(self(), hd(barrel_p2p_services:pids(name))),
    ?assertEqual([{name, self(), #{mine => true}}], barrel_p2p_services:own()).

a_removal_reports_its_reason() ->
    Pid = pid(?A, 1),
    Ends = [{unreachable, noconnection}, {forgotten, noconnection}, {left, left}, {restarted, restarted}],
    [
        begin
            _ = up(?A, name, Pid, #{}),
            ?assertEqual([{service_down, name, a@there, Reason}], down(?A, name, Pid, Why))
        end
     || {Why, Reason} <- Ends
    ].

a_removal_without_a_node_name_uses_the_node_of_the_pid() ->
    {A, B} = {pid(?A, 1), pid(?B, 1)},
    _ = up(?A, name, A, #{}),
    _ = up(?B, name, B, #{}),
    ?assertEqual([{service_down, name, b@there, left}], down(<<>>, name, B, left)),
    ?assertEqual([A], barrel_p2p_services:pids(name)).

an_exit_note_removes_the_entry_and_expires_silently() ->
    _ = up(?A, name, pid(?A, 1), #{}),
    Value = barrel_p2p_services:exit_note({shutdown, because}),
    ?assertEqual([{service_down, name, a@there, shutdown}], apply_event({service_up, ?A, key(name), Value})),
    ?assertEqual([], apply_event({service_up, ?A, key(name), Value})),
    ?assertEqual([], apply_event({service_down, ?A, key(name), Value, removed})),
    ?assertEqual([], apply_event({service_down, <<>>, key(name), Value, left})),
    ?assertEqual([], barrel_p2p_services:names()).

an_exit_note_contains_only_standard_reasons() ->
    Read = fun(Reason) -> element(2, binary_to_term(barrel_p2p_services:exit_note(Reason))) end,
    ?assertEqual([normal, shutdown, killed, noproc], [Read(R) || R <- [normal, shutdown, killed, noproc]]),
    ?assertEqual([died, died], [Read(R) || R <- [some_atom, {badmatch, [stack]}]]).

a_replaced_process_is_reported_as_down_and_registered() ->
    _ = up(?A, name, pid(?A, 1), #{}),
    Changes = up(?A, name, pid(?A, 2), #{}),
    ?assertEqual([{service_down, name, a@there, replaced}, {service_registered, name, a@there}], Changes).

names_that_compare_equal_are_distinct() ->
    _ = up(?A, 1, pid(?A, 1), #{}),
    _ = up(?A, 1.0, pid(?A, 2), #{}),
    ?assertEqual(2, length(barrel_p2p_services:names())),
    ?assertEqual([pid(?A, 2)], barrel_p2p_services:pids(1.0)).

%% Nodes of another version order map keys differently.
a_name_is_found_in_every_encoding() ->
    Name = #{a => 1, b => 2},
    Bytes = <<131, 116, 2:32, 119, 1, "b", 97, 2, 119, 1, "a", 97, 1>>,
    ?assertNotEqual(key(Name), Bytes),
    Value = value(pid(?A, 1), #{}),
    ?assertEqual([{service_registered, Name, a@there}], apply_event({service_up, ?A, Bytes, Value})),
    ?assertEqual([pid(?A, 1)], barrel_p2p_services:pids(Name)),
    ?assertEqual([], apply_event(services_reset)),
    ?assertEqual([], apply_event({service_up, ?A, Bytes, Value})),
    ?assertEqual([], apply_event(services_complete)),
    ?assertEqual([Name], barrel_p2p_services:names()),
    ?assertEqual([{service_unregistered, Name, a@there}], apply_event({service_down, ?A, Bytes, Value, removed})),
    ?assertEqual([], barrel_p2p_services:names()).

negative_zero_is_zero_in_a_name() ->
    Bytes = <<131, 104, 1, 70, 1:1, 0:63>>,
    Negative = binary_to_term(Bytes),
    ?assertEqual([{service_registered, {0.0}, a@there}], apply_event({service_up, ?A, Bytes, value(pid(?A, 1), #{})})),
    _ = up(?B, {0.0}, pid(?B, 1), #{}),
    [?assertEqual(2, length(barrel_p2p_services:pids(Name))) || Name <- [{0.0}, Negative]],
    [?assertEqual(2, length(barrel_p2p_services:entries(Name))) || Name <- [{0.0}, Negative]],
    ?assertEqual(1, length(barrel_p2p_services:names())).

a_node_cannot_register_a_process_of_another_node() ->
    ?assertEqual([], up(?A, name, pid(?B, 1), #{})),
    ?assertEqual([], up(?A, name, self(), #{})),
    ?assertEqual([], barrel_p2p_services:pids(name)),
    ?assertMatch(#{refused := 2, hidden := 0}, barrel_p2p_services:stats()).

an_undecodable_entry_is_refused() ->
    Good = value(pid(?A, 1), #{}),
    Compressed = term_to_binary({pid(?A, 1), #{v => lists:duplicate(1000, x)}}, [compressed]),
    ?assertMatch(<<131, 80, _/binary>>, Compressed),
    [
        ?assertEqual([], apply_event({service_up, ?A, Key, Value}))
     || {Key, Value} <- [
            {key(name), Compressed},
            {key(name), <<131>>},
            {<<"no term">>, Good},
            {key(name), key({pid(?A, 1), no_map})},
            {key(name), key(not_a_pair)}
        ]
    ],
    ?assertEqual([], barrel_p2p_services:names()),
    ?assertMatch(#{refused := 5}, barrel_p2p_services:stats()).

a_reset_reports_only_differences() ->
    [_ = up(?A, N, pid(?A, N), #{}) || N <- [1, 2, 3]],
    _ = up(?B, 1, pid(?B, 1), #{}),
    ?assertEqual([], apply_event(services_reset)),
    %% stale entries stay readable
    ?assertEqual([1, 2, 3], barrel_p2p_services:names()),
    ?assertEqual([], up(?A, 1, pid(?A, 1), #{})),
    ?assertEqual([{service_updated, 2, a@there}], up(?A, 2, pid(?A, 2), #{v => 1})),
    ?assertEqual([{service_registered, 4, a@there}], up(?A, 4, pid(?A, 4), #{})),
    ?assertEqual(
        [{service_down, 1, b@there, noconnection}, {service_down, 3, a@there, noconnection}],
        lists:sort(apply_event(services_complete))
    ),
    ?assertEqual([1, 2, 4], barrel_p2p_services:names()),
    ?assertEqual([], apply_event(services_complete)).

local_services_need_no_confirmation_by_other_nodes() ->
    _ = barrel_p2p_services:insert_own(name, self(), #{}),
    _ = up(?A, name, pid(?A, 1), #{}),
    [] = apply_event(services_reset),
    ?assertEqual([{service_down, name, a@there, noconnection}], apply_event(services_complete)),
    %% events with the name of this node are of an earlier key
    Own = atom_to_binary(node(), utf8),
    ?assertEqual({[], []}, {up(Own, other, self(), #{}), down(Own, name, self(), left)}),
    ?assertEqual({[name], [self()]}, {barrel_p2p_services:names(), barrel_p2p_services:pids(name)}).

the_two_writers_of_a_row_do_not_disturb_each_other() ->
    Pid = pid(?A, 1),
    %% On a loaded machine each wait for the lock of the table takes a time slice, so the rounds also end with time.
    Deadline = barrel_p2p_time:now_ms() + 5000,
    Repeat = fun(Step) -> spawn_monitor(fun() -> [Step(N) || N <- lists:seq(1, 20000), barrel_p2p_time:now_ms() < Deadline] end) end,
    Local = fun(_) ->
        [{service_registered, name, _}] = barrel_p2p_services:insert_own(name, self(), #{}),
        true = barrel_p2p_services:own_pids(name) =:= [self()],
        barrel_p2p_services:remove_own(name)
    end,
    Remote = fun(_) ->
        [{service_registered, name, _}] = up(?A, name, Pid, #{}),
        [{service_unregistered, name, _}] = down(?A, name, Pid, removed)
    end,
    _ = [receive {'DOWN', Monitor, _, _, Reason} -> ?assertEqual(normal, Reason) end || {_, Monitor} <- [Repeat(Local), Repeat(Remote)]],
    ?assertMatch(#{names := 0}, barrel_p2p_services:stats()).

an_entry_beyond_the_atom_budget_is_hidden() ->
    {Key, Text} = new_atom(),
    ok = no_atoms_left(),
    Value = value(pid(?A, 1), #{}),
    ?assertEqual([], apply_event({service_up, ?A, Key, Value})),
    ?assertMatch(#{names := 0, hidden := 1, refused := 0}, barrel_p2p_services:stats()),
    ?assertEqual([], barrel_p2p_services:retry_hidden()),
    %% the atom is created locally
    Name = binary_to_atom(Text, utf8),
    ?assertEqual([{service_registered, Name, a@there}], barrel_p2p_services:retry_hidden()),
    ?assertMatch(#{names := 1, hidden := 0}, barrel_p2p_services:stats()),
    %% or the limit is raised
    {Other, _} = new_atom(),
    ?assertEqual([], apply_event({service_up, ?A, Other, Value})),
    ok = application:set_env(barrel_p2p, max_remote_atoms, 50000),
    ?assertMatch([{service_registered, _, a@there}], barrel_p2p_services:retry_hidden()).

a_removed_hidden_entry_is_forgotten() ->
    {Key, _} = new_atom(),
    ok = no_atoms_left(),
    Value = value(pid(?A, 1), #{}),
    _ = apply_event({service_up, ?A, Key, Value}),
    ?assertEqual([], apply_event({service_down, ?A, Key, Value, removed})),
    ?assertMatch(#{hidden := 0}, barrel_p2p_services:stats()).

a_new_value_beyond_the_budget_removes_the_old_one() ->
    Pid = pid(?A, 1),
    _ = up(?A, name, Pid, #{}),
    {<<131, Atom/binary>>, _} = new_atom(),
    <<131, PidBytes/binary>> = key(Pid),
    Value = <<131, 104, 2, PidBytes/binary, 116, 1:32, 97, 1, Atom/binary>>,
    ok = no_atoms_left(),
    ?assertEqual([{service_down, name, a@there, hidden}], apply_event({service_up, ?A, key(name), Value})),
    ok = application:set_env(barrel_p2p, max_remote_atoms, 50000),
    ?assertEqual([{service_registered, name, a@there}], barrel_p2p_services:retry_hidden()).

%%%===================================================================
%%% Internal
%%%===================================================================

%% The tables belong to this process and end with it.
start() ->
    ok = barrel_p2p_term:create_counters(),
    ok = barrel_p2p_services:create_tables().

stop(ok) ->
    ok = application:unset_env(barrel_p2p, max_remote_atoms),
    _ = [
        ets:delete(Table)
     || Table <- [barrel_p2p_services, barrel_p2p_services_hidden, barrel_p2p_services_refused, barrel_p2p_services_stale,
            barrel_p2p_services_ended]
    ],
    ok.

up(Node, Name, Pid, Meta) ->
    apply_event({service_up, Node, key(Name), value(Pid, Meta)}).

down(Node, Name, Pid, Why) ->
    apply_event({service_down, Node, key(Name), value(Pid, #{}), Why}).

apply_event(Event) ->
    barrel_p2p_services:apply_event(Event).

key(Term) ->
    barrel_p2p_canonical:encode(Term).

value(Pid, Meta) ->
    barrel_p2p_services:entry(Pid, Meta).

%% A pid of a node that is not running.
pid(Node, Number) ->
    binary_to_term(<<131, 88, 119, (byte_size(Node)), Node/binary, Number:32, 0:32, 1:32>>).

%% The encoding of an atom that does not exist in this VM.
new_atom() ->
    Number = integer_to_binary(erlang:unique_integer([positive])),
    Text = <<"an unknown atom ", Number/binary>>,
    ?assertError(badarg, binary_to_existing_atom(Text, utf8)),
    {<<131, 119, (byte_size(Text)), Text/binary>>, Text}.

no_atoms_left() ->
    #{new_atoms := Used} = barrel_p2p_term:stats(),
    application:set_env(barrel_p2p, max_remote_atoms, Used).
