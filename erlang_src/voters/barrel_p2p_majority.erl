%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The wait of a starting node for its cluster, for those who ask about it or end it. With
%%% `{min_members, majority}', {@link barrel_p2p_voter_server} takes the node through it. Without `mode'
%%% and `min_members', the node waits only while all its contacts are silent.
%%%
%%% The functions run in the caller.
-module(barrel_p2p_majority).

%% API
-export([find_wait/0, holds_up/0, await/1, force/0]).

-export_type([wait/0]).

-type wait() :: barrel_p2p_lifecycle_machine:majority_wait() | {silent_contacts, [binary()]}.

%% @doc Returns what this node waits for. Never raises.
-spec find_wait() -> wait() | none.
find_wait() ->
    case barrel_p2p_lifecycle:silent_contacts() of
        [] -> barrel_p2p_lifecycle:majority_wait();
        Contacts -> {silent_contacts, lists:usort(lists:map(fun to_label/1, Contacts))}
    end.

to_label(Node) when is_atom(Node) -> atom_to_binary(Node);
to_label(Host) -> unicode:characters_to_binary(Host).

%% @doc Like {@link find_wait/0}. Without the mode `production', the result is `none' if the
%% application uses nothing that has to wait.
-spec holds_up() -> wait() | none.
holds_up() ->
    Wait = find_wait(),
    case Wait =/= none andalso needs_cluster(Wait) of
        true -> Wait;
        false -> none
    end.

needs_cluster({silent_contacts, _}) ->
    barrel_p2p_coordination:has_work();
needs_cluster(_MajorityWait) ->
    barrel_p2p_mode:is_production() orelse (is_alive() andalso barrel_p2p_coordination:is_used()).

%% @doc Returns when this node does not wait for a majority, also because it stops, or at the deadline.
-spec await(barrel_p2p_time:deadline()) -> ok.
await(Deadline) ->
    barrel_p2p_backoff:poll(fun check_start/0, Deadline).

check_start() ->
    try barrel_p2p_lifecycle:start_status() of
        {waiting, _, _} -> {again, ok};
        _ -> {done, ok}
    catch
        %% the application has stopped
        error:badarg -> {done, ok}
    end.

%% @doc Lets this node begin with the data that it can reach. Returns what it does not reach.
-spec force() -> {ok, Without :: [binary()]} | {error, not_waiting | busy}.
force() ->
    case {barrel_p2p_lifecycle:start_status(), find_wait()} of
        {_, {silent_contacts, _} = Wait} -> report_force(barrel_p2p_lifecycle:report(force_start), Wait);
        {{waiting, _, _}, {_, _} = Wait} -> report_force(barrel_p2p_voter_server:force_start(), Wait);
        _ -> {error, not_waiting}
    end.

report_force(ok, Wait) ->
    {What, _Remedy} = barrel_p2p_majority_text:explain(Wait),
    Fields = #{cause => unicode:characters_to_binary(What)},
    barrel_p2p_log:report(warning, "force-start has ended the wait for a majority", Fields),
    lists:foreach(fun barrel_p2p_map_first_sync:tolerate_silence/1, barrel_p2p_map_sup:names()),
    {ok, unreached(Wait)};
report_force({error, busy}, _Wait) ->
    {error, busy}.

unreached({Subject, _Reached}) when Subject =:= fetching; Subject =:= unused_data -> [];
unreached({_Subject, Names}) -> Names.
