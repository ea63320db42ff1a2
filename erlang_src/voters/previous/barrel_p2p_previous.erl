%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Begins and ends the rules by which 0.5.0 counts its voters. The functions run in
%%% {@link barrel_p2p_voter_server}.
%%%
%%% A node of that release counts by names, and agrees on no value. So while one is reachable, the other
%%% nodes follow the modules of this folder, and keep its files current. Nothing else uses the folder.
-module(barrel_p2p_previous).

%% API
-export([start/2, remove_left/1, stop/1, write_members/2]).

-export_type([processes/0]).

-opaque processes() :: [pid()].

%% @doc Turns the value of this node into the lists of that release, and starts its processes. They are
%% linked to the caller.
-spec start(Dir :: binary() | undefined, barrel_p2p_voter_machine:stored()) -> processes().
start(Dir, #{value := Value} = Stored) ->
    ok = maybe_write_lists(Dir, Stored),
    ok = barrel_p2p_previous_roster:activate(),
    ok = restore_voters(Value),
    {ok, Voters} = barrel_p2p_previous_voters:start_link(),
    {ok, Start} = barrel_p2p_previous_start:start_link(),
    [Start, Voters].

%% A presumed value is from those lists. The processes report a disk that fails.
maybe_write_lists(Dir, #{value := Value} = Stored) ->
    case Dir =/= undefined andalso barrel_p2p_voter_value:is_agreed(Value) of
        true ->
            _ = barrel_p2p_voter_disk:write_lists(Dir, Stored),
            write_members(Dir, Value);
        false ->
            ok
    end.

restore_voters(Value) ->
    case barrel_p2p_voter_value:is_agreed(Value) of
        true -> barrel_p2p_previous_roster:restore(list_others(Value), [], []);
        false -> ok
    end.

%% @doc Takes those of these nodes from the lists that have left in good order. The report of a leave may
%% come too late for {@link stop/1}.
-spec remove_left([node()]) -> ok.
remove_left(Nodes) ->
    Left = Nodes -- barrel_p2p_remembered:all(),
    lists:foreach(fun(Node) -> barrel_p2p_previous_start:remove(atom_to_binary(Node)) end, Left).

%% @doc Stops the processes, which have then written their files.
-spec stop(processes()) -> ok.
stop(Processes) ->
    lists:foreach(fun stop_process/1, Processes),
    barrel_p2p_previous_roster:deactivate().

stop_process(Pid) ->
    true = unlink(Pid),
    try
        gen_server:stop(Pid, shutdown, infinity)
    catch
        exit:_HasExited -> ok
    end.

%% @doc Writes the voters of a value to the file from which that release counts its majority.
-spec write_members(Dir :: binary(), barrel_p2p_voter_value:value()) -> ok.
write_members(Dir, Value) ->
    case barrel_p2p_coordination:uses_leases() =/= never orelse barrel_p2p_voter_files:has_members(Dir) of
        true ->
            %% each is absent since just before the next start, in an unknown incarnation
            _ = barrel_p2p_voter_files:write_members(Dir, [{Node, 0, -2, -1} || Node <- list_others(Value)]),
            ok;
        false ->
            ok
    end.

list_others(Value) ->
    [binary_to_atom(Name) || {_Disk, Name} <- barrel_p2p_voter_value:voters(Value)] -- [node()].
