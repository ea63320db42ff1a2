%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The supervisor of the carrier's processes.
%%%
%%% <pre>
%%% net_sup (OTP, one_for_all, no restart allowed)
%%%   barrel_p2p_dist_sup (rest_for_one)
%%%     barrel_p2p_secret       supplies the cluster secret to incoming handshakes
%%%     barrel_p2p_endpoint     owns the endpoint
%%%     barrel_p2p_key_writer   saves the key of a new node and the last-seen times of peers
%%%     barrel_p2p_log          forwards Rust's log entries to logger
%%%     barrel_p2p_publisher    maintains the endpoint files
%%%     barrel_p2p_epmd_client  registers this node with an epmd daemon, if configured
%%%     barrel_p2p_allow        closes the links that net_kernel:allow/1 excludes
%%%     barrel_p2p_safeguard    restores security settings that were lost
%%%     barrel_p2p_ticktime     makes the idle timeout follow net_ticktime
%%%   barrel_p2p_epmd, auth, net_kernel (OTP)
%%% </pre>
%%%
%%% With another carrier the application starts this supervisor under `kernel_safe_sup', not under its own. If the
%%% distribution is started later, the carrier finds it there and can keep using it after the application has stopped.
%%%
%%% The endpoint gets the pid of `barrel_p2p_secret' when it opens, so it must restart with that process. The log
%%% process has no dependencies.
%%%
%%% This process owns the table of {@link barrel_p2p_endpoint_table}, so that the table survives a crash of
%%% `barrel_p2p_endpoint'.
%%%
%%% If this supervisor exits, `net_sup' halts the node. The generous limit of 20 restarts in 10 seconds is a compromise:
%%% a transient fault should not halt the node, and a permanent one should not leave it looking alive. Failures of the
%%% native endpoint do not count, because `barrel_p2p_endpoint' handles them without exiting.
-module(barrel_p2p_dist_sup).
-behaviour(supervisor).

%% API
-export([start_link/0, childspec/0]).
%% supervisor
-export([init/1]).

%% @doc Starts the supervisor. Returns `ignore' if it is already running, so that a second parent does not fail.
-spec start_link() -> {ok, pid()} | ignore | {error, term()}.
start_link() ->
    case supervisor:start_link({local, ?MODULE}, ?MODULE, []) of
        {error, {already_started, _}} -> ignore;
        Result -> Result
    end.

%% @doc Returns the child specification of this supervisor.
-spec childspec() -> supervisor:child_spec().
childspec() ->
    #{
        id => ?MODULE,
        start => {?MODULE, start_link, []},
        restart => permanent,
        shutdown => infinity,
        type => supervisor,
        modules => [?MODULE]
    }.

-spec init([]) -> {ok, {supervisor:sup_flags(), [supervisor:child_spec()]}}.
init([]) ->
    ok = barrel_p2p_endpoint_table:create(),
    ok = barrel_p2p_safeguard:create_table(),
    ok = barrel_p2p_dist_log:create_table(),
    ok = barrel_p2p_dist_closer:create_table(),
    Flags = #{strategy => rest_for_one, intensity => 20, period => 10},
    Workers = [
        barrel_p2p_secret,
        barrel_p2p_endpoint,
        barrel_p2p_key_writer,
        barrel_p2p_log,
        barrel_p2p_publisher,
        barrel_p2p_epmd_client,
        barrel_p2p_allow,
        barrel_p2p_safeguard,
        barrel_p2p_ticktime
    ],
    {ok, {Flags, [worker(Module) || Module <- Workers]}}.

worker(Module) ->
    #{
        id => Module,
        start => {Module, start_link, []},
        restart => permanent,
        %% Closing the endpoint takes up to a second.
        shutdown => 2000,
        type => worker,
        modules => [Module]
    }.
