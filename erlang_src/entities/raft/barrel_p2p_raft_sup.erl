%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The supervisor that a user starts for one Raft group.
%%%
%%% <pre>
%%% barrel_p2p_raft_sup
%%%   barrel_p2p_raft_steward     starts barrel_p2p_raft_server, below the application ra
%%%   barrel_p2p_raft_locator
%%%   barrel_p2p_raft_reader
%%%   barrel_p2p_raft_writer
%%% </pre>
-module(barrel_p2p_raft_sup).
-behaviour(supervisor).

%% API
-export([start_link/1]).
%% supervisor
-export([init/1]).

%% Covers a survey, the transfer of the leadership, and the 30 s in which ra may write its segments.
-define(SHUTDOWN_MS, 45000).

%% @doc See {@link barrel_p2p_raft:start_link/1}.
-spec start_link(barrel_p2p_raft_options:options()) -> {ok, pid()} | {error, term()}.
start_link(Options) ->
    case {barrel_p2p_raft_options:uses_maps(), barrel_p2p_lasting_dir:check()} of
        {true, _} -> supervisor:start_link(?MODULE, no_group);
        {false, ok} -> start_group(Options);
        {false, Error} -> Error
    end.

start_group(#{name := Name} = Options) ->
    Dependency = barrel_p2p_raft_dependency:check(),
    case {Dependency, barrel_p2p_child_slots:exists(), barrel_p2p_raft_local:find(Name)} of
        {{error, _} = Error, _, _} -> Error;
        {ok, false, _} -> {error, not_started};
        {ok, true, {ok, #{supervisor := Pid}}} -> {error, {already_started, Pid}};
        {ok, true, error} -> supervisor:start_link(?MODULE, Options)
    end.

-spec init(barrel_p2p_raft_options:options() | no_group) ->
    {ok, {supervisor:sup_flags(), [supervisor:child_spec()]}}.
init(no_group) ->
    {ok, {#{}, []}};
init(#{name := Name} = Options) ->
    ok = barrel_p2p_raft_local:reset(Name),
    Steward = {barrel_p2p_raft_steward, start_link, [Options]},
    Locator = {barrel_p2p_raft_locator, start_link, [Name]},
    Children = [
        #{id => steward, start => Steward, shutdown => ?SHUTDOWN_MS},
        #{id => locator, start => Locator},
        #{id => reader, start => {barrel_p2p_raft_reader, start_link, [Name]}},
        #{id => writer, start => {barrel_p2p_raft_writer, start_link, [Name]}}
    ],
    {ok, {#{intensity => 5, period => 10}, Children}}.
