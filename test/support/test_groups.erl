%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Helpers for the tests of internal entries and groups on a single node.
-module(test_groups).

-export([start/0, stop/1, room/0, revoke_credit/0, kill/1, remote_pid/2, entry_up/4, entry_down/3, report/1, await/1, await_children/2]).

-define(WAIT_MS, 30000).

%% @doc Starts the processes of the application, without an endpoint. The registry is as small as possible.
-spec start() -> pid().
start() ->
    ok = application:set_env(barrel_p2p, max_names, 65536),
    ok = barrel_p2p_native:ensure_loaded(),
    {ok, Sup} = barrel_p2p_sup:start_link(),
    unlink(Sup),
    %% the gossip node has started, and the entries process has handled that
    _ = [sys:get_state(Name) || Name <- [barrel_p2p_gossip, barrel_p2p_entries]],
    Sup.

%% @doc Stops all scopes and the application's processes.
-spec stop(pid()) -> ok.
stop(Sup) ->
    _ = [kill(whereis(Name)) || {_, #{table := Name}} <- barrel_p2p_pg_scope:running()],
    ok = application:unset_env(barrel_p2p, max_names),
    exit_and_wait(Sup, shutdown).

%% @doc Returns how many names fit the registry of {@link start/0}, beside the entries of the ring, the voters and the tags.
-spec room() -> pos_integer().
room() ->
    65536 - 3.

%% @doc Makes writes wait for their results until the gossip node has answered the next batch.
-spec revoke_credit() -> ok.
revoke_credit() ->
    _ = sys:get_state(barrel_p2p_entries),
    {_, Credit} = persistent_term:get({barrel_p2p_entries, credit}),
    lists:foreach(fun(Kind) -> barrel_p2p_write_credit:grant(Kind, false, Credit) end, [names, broadcasts]).

%% @doc Kills a process and waits for its exit.
-spec kill(pid()) -> ok.
kill(Pid) ->
    unlink(Pid),
    exit_and_wait(Pid, kill).

exit_and_wait(Pid, Reason) ->
    Monitor = erlang:monitor(process, Pid),
    exit(Pid, Reason),
    receive
        {'DOWN', Monitor, process, Pid, _} -> ok
    end.

%% @doc Returns a pid of a node that does not exist.
-spec remote_pid(node(), pos_integer()) -> pid().
remote_pid(Node, Number) ->
    Name = atom_to_binary(Node),
    binary_to_term(<<131, 88, 119, (byte_size(Name)), Name/binary, Number:32, 0:32, 1:32>>).

%% @doc Returns the event of the gossip node for a new entry. The origin is the node's name.
-spec entry_up(barrel_p2p_entries:space(), node(), barrel_p2p_entries:id(), Value :: binary()) -> barrel_p2p_nif:gossip_event().
entry_up(Space, Node, Id, Value) ->
    {entry_up, atom_to_binary(Node), atom_to_binary(Node), <<Space/binary, Id:64>>, Value}.

%% @doc Like {@link entry_up/4}, for a removal.
-spec entry_down(barrel_p2p_entries:space(), node(), barrel_p2p_entries:id()) -> barrel_p2p_nif:gossip_event().
entry_down(Space, Node, Id) ->
    {entry_down, atom_to_binary(Node), atom_to_binary(Node), <<Space/binary, Id:64>>}.

%% @doc Passes events to the entries process as the gossip process does, and waits until it has handled them.
-spec report([barrel_p2p_nif:gossip_event()]) -> ok.
report(Events) ->
    true = barrel_p2p_entries:notify(Events),
    _ = barrel_p2p_entries:stats(),
    ok.

%% @doc Polls until the condition holds.
-spec await(fun(() -> boolean())) -> ok.
await(Condition) ->
    ok = barrel_p2p_test_node:await(Condition, ?WAIT_MS).

%% @doc Returns the children of a ring once `Count' run. `which_children/1' waits only five seconds, and only
%% for the partitions that are already assigned.
-spec await_children(pid(), Count :: pos_integer()) -> [{non_neg_integer(), pid()}].
await_children(Ring, Count) ->
    await(fun() -> length(barrel_p2p_shard_children:which_children(Ring)) =:= Count end),
    barrel_p2p_shard_children:which_children(Ring).
