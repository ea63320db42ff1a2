%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The supervisor of the candidacies. They outlive the restarts of the servers of coordination.
-module(barrel_p2p_leader_sup).
-behaviour(supervisor).

%% API
-export([start_link/0, start_candidacy/1]).
%% Callbacks
-export([init/1]).

-spec start_link() -> supervisor:startlink_ret().
start_link() ->
    supervisor:start_link({local, ?MODULE}, ?MODULE, []).

%% @doc Starts the process of a candidacy. Exits if the application is not running.
-spec start_candidacy(barrel_p2p_leader_candidacy:args()) -> supervisor:startchild_ret().
start_candidacy(Args) ->
    supervisor:start_child(?MODULE, [Args]).

-spec init([]) -> {ok, {supervisor:sup_flags(), [supervisor:child_spec()]}}.
init([]) ->
    Module = barrel_p2p_leader_candidacy,
    Child = #{id => Module, start => {Module, start_link, []}, restart => temporary},
    {ok, {#{strategy => simple_one_for_one}, [Child]}}.
