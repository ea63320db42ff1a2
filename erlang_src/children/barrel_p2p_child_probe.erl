%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Shows that a new child works, and that an old one has read its requests. Runs in the runner.
%%%
%%% An OTP process answers a system message after all earlier messages, and after `handle_continue'.
%%% A supervisor has neither, so a temporary process asks those of its workers that have the state.
%%%
%%% A process without an OTP behaviour is not asked. It counts as working when it has lived for a
%%% moment, and so does a server that has neither a state nor a `start_timeout'.
-module(barrel_p2p_child_probe).

%% API
-export([classify/1, send/3]).

-export_type([kind/0]).

-type kind() :: supervisor | server | other.

%% The pause before a supervisor is asked again whose worker has exited.
-define(RESTART_MS, 10).
%% How long a start waits for the workers that have not taken over.
-define(OTHERS_MS, 5000).

%% @doc Returns the kind of a process. An `other' one could crash on a system message.
-spec classify(pid()) -> kind().
classify(Pid) when node(Pid) =/= node() ->
    other;
classify(Pid) ->
    case proc_lib:translate_initial_call(Pid) of
        {supervisor, _, 1} ->
            supervisor;
        InitialCall ->
            %% the stack shows no behaviour if it is deep, or if the process hibernates
            case has_callbacks(InitialCall) orelse runs_behaviour(process_info(Pid, current_stacktrace)) of
                true -> server;
                false -> other
            end
    end.

has_callbacks({Module, init, 1}) ->
    erlang:function_exported(Module, handle_call, 3) orelse
        erlang:function_exported(Module, callback_mode, 0);
has_callbacks(_) ->
    false.

runs_behaviour({current_stacktrace, Stack}) ->
    case lists:reverse(Stack) of
        [{proc_lib, _, _, _}, {Module, _, _, _} | _] ->
            lists:member(Module, [gen_server, gen_statem, gen_event]);
        _ ->
            false
    end;
runs_behaviour(undefined) ->
    false.

%% @doc Returns the tag of the answer `{Tag, _}'. That of a supervisor lists the workers that have taken
%% over. `given': the child starts with a state, which any worker may be about to read.
-spec send(supervisor | server, pid(), given | none) -> Tag :: reference().
send(server, Pid, _State) ->
    Tag = make_ref(),
    Pid ! {system, {self(), Tag}, {debug, {statistics, get}}},
    Tag;
send(supervisor, Pid, State) ->
    {Runner, Tag} = {self(), make_ref()},
    _ = spawn(fun() -> probe_tree(Pid, State, Runner, Tag) end),
    Tag.

probe_tree(Supervisor, State, Runner, Tag) ->
    try await_workers(Supervisor, State) of
        Takers -> Runner ! {Tag, Takers}
    catch
        exit:_ ->
            timer:sleep(?RESTART_MS),
            case is_process_alive(Supervisor) of
                true -> probe_tree(Supervisor, State, Runner, Tag);
                false -> ok
            end
    end.

%% Other workers may block for good, as one that accepts connections does.
await_workers(Supervisor, none) ->
    Takers = [Pid || {Pid, true} <- list_workers(Supervisor)],
    lists:foreach(fun(Pid) -> sys:statistics(Pid, get, infinity) end, Takers),
    Takers;
await_workers(Supervisor, given) ->
    Deadline = barrel_p2p_time:deadline(?OTHERS_MS),
    Answers = [await_worker(Pid, Deadline) || {Pid, _} <- list_workers(Supervisor)],
    case {await_workers(Supervisor, none), lists:member(timeout, Answers)} of
        {[], true} -> await_workers(Supervisor, given);
        {Takers, _} -> Takers
    end.

await_worker(Pid, Deadline) ->
    try
        sys:statistics(Pid, get, barrel_p2p_time:time_left(Deadline))
    catch
        exit:{timeout, _} -> timeout
    end.

%% A named worker that has just exited may be the one with the state. Dynamic ones come and go all the time.
list_workers(Supervisor) ->
    Children = supervisor:which_children(Supervisor),
    lists:append([list_workers(Id, Pid) || {Id, Pid, _, _} <- Children, is_pid(Pid), node(Pid) =:= node()]).

list_workers(Id, Pid) ->
    Kind = classify(Pid),
    HasTaken = barrel_p2p_child_kept_state:has_taken_over(Pid),
    case {Kind, is_process_alive(Pid)} of
        {_, false} when Id =/= undefined -> exit(noproc);
        {supervisor, true} -> list_workers(Pid);
        {server, true} -> [{Pid, HasTaken}];
        _ -> []
    end.
