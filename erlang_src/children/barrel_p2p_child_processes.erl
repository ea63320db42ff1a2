%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The processes of a child: the linked descendants of its runner. The functions run in the caller.
%%%
%%% A worker that traps exits would outlive its killed supervisor until the end of its callback.
-module(barrel_p2p_child_processes).

%% API
-export([suspend/2, kill/1, list_started/1, is_part_of_child/1]).

%% @doc Suspends a process, and raises like `erlang:suspend_process/1'. Until it resumes or kills the process, the
%% caller may use only `Modules' of this library, and this one.
%%
%% From OTP 26 on, the first user of a module loads it, and the others wait. The suspended process may be that user.
-spec suspend(pid(), Modules :: [module()]) -> ok.
suspend(Pid, Modules) ->
    lists:foreach(fun(Module) -> {module, _} = code:ensure_loaded(Module) end, Modules),
    true = erlang:suspend_process(Pid),
    ok.

%% @doc Kills a process and its linked descendants. A parent goes first, so that it restarts nothing.
-spec kill(pid()) -> ok.
kill(Pid) ->
    Started = list_started(Pid),
    true = exit(Pid, kill),
    lists:foreach(fun kill/1, Started).

%% @doc Returns the local processes that a process has spawned and is linked to.
-spec list_started(pid()) -> [pid()].
list_started(Parent) ->
    case read_info(Parent, links) of
        {links, Links} -> [Pid || Pid <- Links, read_info(Pid, parent) =:= {parent, Parent}];
        undefined -> []
    end.

%% @doc Whether a local process is the child of a slot, or one of its linked descendants.
-spec is_part_of_child(pid()) -> boolean().
is_part_of_child(Pid) ->
    case {read_info(Pid, parent), read_info(Pid, links)} of
        {{parent, Parent}, {links, Links}} ->
            lists:member(Parent, Links) andalso
                (barrel_p2p_child_context:find([Parent]) =/= error orelse is_part_of_child(Parent));
        _Exited ->
            false
    end.

read_info(Pid, Item) when is_pid(Pid), node(Pid) =:= node() -> process_info(Pid, Item);
read_info(_PortOrRemote, _Item) -> undefined.
