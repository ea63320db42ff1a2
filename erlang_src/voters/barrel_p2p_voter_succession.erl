%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Ends the memberships that this node had under former names.
%%%
%%% A killed member stays unreachable for a day, because it might run behind a netsplit. A node that
%%% holds the `node_dir' of that member knows that it does not.
%%%
%%% The former key identifies the member, since another node may have its name by now. A key stays
%%% pending on disk until its rounds are over, so a crash loop loses none. The functions run in
%%% the process {@link barrel_p2p_voter_server}.
-module(barrel_p2p_voter_succession).

%% API
-export([start/0, run_round/1]).

-export_type([round/0]).

-opaque round() :: {Number :: pos_integer(), #{barrel_p2p_nif:public_key() => Dir :: binary()}}.

-define(ROUND_MS, 2000).
%% Nodes that return up to ten minutes later still learn of the change.
-define(ROUNDS, 300).
%% A killed member is unreachable within a minute. One that stays up runs on a copy of the directory.
-define(DETECTION_ROUNDS, 30).
%% These fit into one broadcast. Further keys wait for the next start.
-define(MAX_KEYS, 1024).

%% @doc Begins the rounds. The caller passes each message `{succession, Round}' to {@link run_round/1}.
-spec start() -> ok.
start() ->
    Keys = maps:to_list(barrel_p2p_node_dir:former_keys()),
    schedule(1, maps:from_list(lists:sublist(Keys, ?MAX_KEYS))).

%% @doc Makes the members forget the former keys. The next round repeats a step that fails.
-spec run_round(round()) -> ok.
run_round({Number, Keys}) ->
    Members = [Row || {_, #{key := Key}} = Row <- barrel_p2p_directory:rows(), is_map_key(Key, Keys)],
    Unreachable = [Row || {_, #{status := unreachable}} = Row <- Members],
    lists:foreach(fun forget/1, Unreachable),
    Up = [Key || {_, #{key := Key, status := up}} <- Members],
    Ended = select_ended(Number, Up, Keys),
    lists:foreach(fun barrel_p2p_node_dir:mark_ended/1, maps:values(Ended)),
    schedule(Number + 1, maps:without(maps:keys(Ended), Keys)).

%%%===================================================================
%%% Internal
%%%===================================================================

forget({Node, Member}) ->
    ok = barrel_p2p_deaths:handle_sign(vacancy, barrel_p2p_deaths:to_run(Node, Member)),
    case barrel_p2p_join:forget(Node) of
        ok ->
            _ = barrel_p2p_voter_names:remove_everywhere(atom_to_binary(Node)),
            ok;
        {error, _} ->
            ok
    end.

select_ended(Number, _Up, Keys) when Number >= ?ROUNDS -> Keys;
select_ended(Number, Up, Keys) when Number >= ?DETECTION_ROUNDS -> maps:with(Up, Keys);
select_ended(_Number, _Up, _Keys) -> #{}.

schedule(_Number, Keys) when Keys =:= #{} ->
    ok;
schedule(Number, Keys) ->
    _ = erlang:send_after(?ROUND_MS, self(), {succession, {Number, Keys}}),
    ok.
