%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Leader election: one process of the cluster leads under a name.
%%%
%%% ```
%%% Fence =
%%%     case barrel_p2p_leader:lead(indexer, #{}) of
%%%         {ok, {leader, First}} -> First;
%%%         {ok, follower} -> receive {barrel_p2p_leader, indexer, {elected, Later}} -> Later end
%%%     end,
%%% {ok, Fence} = barrel_p2p_leader:fence(indexer),
%%% ok = barrel_p2p_leader:resign(indexer).
%%% '''
%%%
%%% To run one process in the cluster, prefer {@link barrel_p2p_singleton}. Use this module for a
%%% process that runs on every node and only changes its role. It must stop its work when it gets
%%% `{barrel_p2p_leader, Name, revoked}'.
%%%
%%% The functions run in the calling process. Reads are ETS lookups. See
%%% <a href="concepts-leadership.md">docs/concepts/leadership.md</a>.
-module(barrel_p2p_leader).

%% API
-export([lead/2, resign/1, leader/1, is_leader/1, fence/1, list/0]).
%% Internal
-export([is_option/1, enter/2]).

-export_type([options/0, error/0, event/0, info/0, quorum/0, candidate/0]).

-type fence() :: barrel_p2p:fence().

-type options() :: #{
    priority => integer(),
    quorum => quorum()
}.
%% The options of a candidate.
%% <ul>
%% <li>`priority': the highest wins. It is a signed integer of 64 bits, and 0 by default.</li>
%% <li>`quorum' is `majority' by default. In the mode `development' it is always `none'.</li>
%% </ul>

-type quorum() :: none | majority | pos_integer().
%% The number of nodes that must grant a lease. With `none', each side of a netsplit elects a leader.

-type candidate() :: #{
    pid := pid(),
    priority := integer(),
    quorum := quorum(),
    since := non_neg_integer(),
    status := waiting | leading | stopping,
    fence := fence(),
    draining := boolean(),
    _ => _
}.
%% A process that leads or waits to lead.
%% <ul>
%% <li>`since': when its candidacy began, in microseconds.</li>
%% <li>`status' is `stopping' if it is revoked, but its work has not ended yet.</li>
%% <li>`fence' is that of its current or last term.</li>
%% <li>`draining': its node drains.</li>
%% </ul>

-type error() :: already_candidate | {invalid_option, term()} | too_large | too_deep | full | not_started.
-type event() :: {barrel_p2p_leader, Name :: term(), {elected, fence()} | revoked}.

-type info() :: #{
    name := {ok, term()} | hidden,
    leader := candidate() | undefined,
    candidates := [candidate()]
}.
%% A name with its candidates. `name' is `hidden' if it needs more atoms than `max_remote_atoms'
%% allows.

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Makes the caller a candidate until it resigns or exits. It gets an {@link event()} for each later change.
%%
%% Without the option `quorum', a candidate that ranks first waits up to three seconds for its lease. With
%% `majority' or a number the call does not wait, and returns `{ok, follower}'.
%%
%% Errors: `already_candidate' if a process of this node is one, `too_large' if the name exceeds 59 KiB encoded,
%% `full' if the registry has no room, `not_started' if the application is not running.
-spec lead(Name :: term(), barrel_p2p:or_list(options())) -> {ok, {leader, fence()} | follower} | {error, error()}.
lead(Name, Given) ->
    Options = barrel_p2p_options:to_map(Given),
    case barrel_p2p_options:check({"barrel_p2p:lead", [priority, quorum]}, fun is_option/1, Options) of
        ok ->
            case enter(Name, Options#{awaits_lease => not is_map_key(quorum, Options)}) of
                {ok, _Candidacy, Role} -> {ok, Role};
                {error, _} = Error -> Error
            end;
        {error, _} = Error ->
            Error
    end.

%% @doc Ends the candidacy of this node, if it has one. The candidate gets no `revoked' for it.
%% A singleton stops its child first, which the call does not wait for, and then is a candidate again.
-spec resign(Name :: term()) -> ok.
resign(Name) ->
    case find_own(Name) of
        {ok, Candidacy, _} -> barrel_p2p_leader_candidacy:resign(Candidacy);
        error -> ok
    end.

%% @doc Returns the leader as this node sees it. A task without a node name cannot see it.
-spec leader(Name :: term()) -> {ok, node(), pid()} | {error, no_leader | not_distributed | too_large | too_deep}.
leader(Name) ->
    case barrel_p2p_leader_candidates:key(Name) of
        {ok, Key} -> leader_of_key(Key);
        {error, _} = Refusal -> Refusal
    end.

leader_of_key(Key) ->
    case find_leader(candidates(Key)) of
        #{pid := Pid} -> {ok, node(Pid), Pid};
        undefined -> barrel_p2p_mode:unless_task(fun() -> {error, no_leader} end)
    end.

%% @doc Whether the candidate of this node leads.
-spec is_leader(Name :: term()) -> boolean().
is_leader(Name) ->
    fence(Name) =/= {error, not_leader}.

%% @doc Returns the fence of the current term, if the candidate of this node leads.
-spec fence(Name :: term()) -> {ok, fence()} | {error, not_leader}.
fence(Name) ->
    case find_own(Name) of
        {ok, _, #{status := leading, fence := Fence}} -> {ok, Fence};
        _ -> {error, not_leader}
    end.

%% @doc Returns all names that have a candidate on a reachable node.
-spec list() -> [info()].
list() ->
    [
        #{name => barrel_p2p_canonical:decode_name(Key), leader => find_leader(Candidates), candidates => Candidates}
     || Key <- barrel_p2p_leader_candidates:keys(), [_ | _] = Candidates <- [candidates(Key)]
    ].

%%%===================================================================
%%% Internal exports
%%%===================================================================

%% @private
-spec is_option({atom(), term()}) -> boolean().
is_option({priority, Priority}) -> is_integer(Priority) andalso Priority >= -(1 bsl 63) andalso Priority < 1 bsl 63;
is_option({quorum, Size}) when is_integer(Size) -> Size > 0 andalso Size < 1 bsl 32;
is_option({quorum, Quorum}) -> Quorum =:= none orelse Quorum =:= majority;
is_option(_) -> false.

%% @private Like {@link lead/2}, with checked options from {@link barrel_p2p_leader_candidacy:args()}. Also returns the
%% process of the candidacy.
-spec enter(Name :: term(), Options :: map()) -> {ok, Candidacy :: pid(), {leader, fence()} | follower} | {error, error()}.
enter(Name, Options) ->
    case barrel_p2p_leader_candidates:key(Name) of
        {ok, Key} ->
            Args = maps:merge(#{name => Name, key => Key, pid => self(), priority => 0}, Options),
            try
                start_candidacy(Args#{quorum => barrel_p2p_mode:quorum(Options)})
            catch
                exit:{_, {gen_server, call, _}} -> {error, not_started}
            end;
        {error, _} = Error ->
            Error
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

start_candidacy(#{key := Key} = Args) ->
    {ok, Candidacy} = barrel_p2p_leader_sup:start_candidacy(Args),
    case barrel_p2p_leader_candidacy:enter(Candidacy) of
        {ok, Role} ->
            {ok, Candidacy, Role};
        {error, {exists, Other}} ->
            %% A supervisor can restart a candidate before its candidacy has ended.
            case [Pid || {ok, _, #{pid := Pid}} <- [barrel_p2p_leader_candidates:find_own(Key)], is_process_alive(Pid)] of
                [_] ->
                    {error, already_candidate};
                [] ->
                    ok = barrel_p2p_leader_candidacy:await_exit(Other),
                    start_candidacy(Args)
            end;
        {error, full} = Error ->
            Error
    end.

find_own(Name) ->
    case barrel_p2p_leader_candidates:key(Name) of
        {ok, Key} -> barrel_p2p_leader_candidates:find_own(Key);
        {error, _Limit} -> error
    end.

candidates(Key) ->
    [Own || {ok, _, Own} <- [barrel_p2p_leader_candidates:find_own(Key)]] ++ barrel_p2p_leader_candidates:others(Key).

find_leader(Candidates) ->
    case barrel_p2p_leader_election:leader(Candidates) of
        {ok, Leader} -> Leader;
        error -> undefined
    end.
