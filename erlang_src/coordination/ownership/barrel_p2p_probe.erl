%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Shows that a new child works, and that an old one has read its requests. Runs in the runner.
%%%
%%% An OTP process answers a system message after all earlier messages, and after `handle_continue'.
%%% A supervisor has neither, so a temporary process asks those of its workers that have the state.
-module(barrel_p2p_probe).

%% API
-export([classify/1, send/3, count_ahead/2]).

-export_type([kind/0]).

-type kind() :: supervisor | server | other.

%% The pause before a supervisor is asked again whose worker has exited.
-define(RESTART_MS, 10).
%% While a worker does not answer, the one that takes the state is looked for at this interval.
-define(TAKER_MS, 1000).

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

%% @doc Returns the tag of the answer `{Tag, _}'. `untaken': no process has read the child's state
%% yet, so any worker may be about to.
-spec send(supervisor | server, pid(), taken | untaken) -> Tag :: reference().
send(server, Pid, _State) ->
    Tag = make_ref(),
    Pid ! {system, {self(), Tag}, {debug, {statistics, get}}},
    Tag;
send(supervisor, Pid, State) ->
    {Runner, Tag} = {self(), make_ref()},
    _ = spawn(fun() -> probe_tree(Pid, State, Runner, Tag) end),
    Tag.

%% @doc Returns the number of messages that a server has to read before a probe.
-spec count_ahead(pid(), Tag :: reference()) -> non_neg_integer().
count_ahead(Pid, Tag) ->
    case process_info(Pid, messages) of
        {messages, Messages} -> length(lists:takewhile(fun(Message) -> not is_probe(Message, Tag) end, Messages));
        undefined -> 0
    end.

is_probe({system, {_, Tag}, _}, Tag) -> true;
is_probe(_Message, _Tag) -> false.

probe_tree(Supervisor, State, Runner, Tag) ->
    try await_workers(Supervisor, State) of
        ok -> Runner ! {Tag, ok}
    catch
        exit:_ ->
            timer:sleep(?RESTART_MS),
            case is_process_alive(Supervisor) of
                true -> probe_tree(Supervisor, State, Runner, Tag);
                false -> ok
            end
    end.

%% A worker without the state is left out, because it may block for good, as one that accepts connections does.
await_workers(Supervisor, State) ->
    Workers = list_workers(Supervisor),
    case {[Pid || {Pid, true} <- Workers], State} of
        {[], untaken} ->
            lists:foreach(fun({Pid, _}) -> sys:statistics(Pid, get, ?TAKER_MS) end, Workers);
        {Takers, _} ->
            lists:foreach(fun(Pid) -> sys:statistics(Pid, get, infinity) end, Takers)
    end.

%% A named worker that has just exited may be the one with the state. Dynamic ones come and go all the time.
list_workers(Supervisor) ->
    Children = supervisor:which_children(Supervisor),
    lists:append([list_workers(Id, Pid) || {Id, Pid, _, _} <- Children, is_pid(Pid), node(Pid) =:= node()]).

list_workers(Id, Pid) ->
    Kind = classify(Pid),
    HasTaken = barrel_p2p_kept_state:has_taken_over(Pid),
    case {Kind, is_process_alive(Pid)} of
        {_, false} when Id =/= undefined -> exit(noproc);
        {supervisor, true} -> list_workers(Pid);
        {server, true} -> [{Pid, HasTaken}];
        _ -> []
    end.
