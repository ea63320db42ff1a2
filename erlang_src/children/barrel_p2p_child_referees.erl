%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Chooses the referees of a {@link barrel_p2p_child_inquiry}, and sends its questions over
%%% distribution. The functions run in the caller.
-module(barrel_p2p_child_referees).

%% API
-export([choose/0, ask/2]).

%% Each costs a channel. Nodes whose rosters differ by two members still have a referee in common.
-define(COUNT, 3).

%% @doc Returns the other participants with the lowest names, the voters first. A departing node
%% may refuse channels, so it counts only if there is no other.
-spec choose() -> [node()].
choose() ->
    Others = barrel_p2p_voter_roster:participants() -- [node()],
    Eligible =
        case Others -- barrel_p2p_voter_roster:departing() of
            [] -> Others;
            Staying -> Staying
        end,
    NonVoters = Eligible -- barrel_p2p_voter_roster:grantors(),
    lists:sublist(lists:sort(Eligible -- NonVoters) ++ lists:sort(NonVoters), ?COUNT).

%% @doc Returns the answer of a node for each slot. Waits for the network.
-spec ask(node(), [barrel_p2p_child_slots:slot()]) -> [barrel_p2p_child_inquiry:answer()].
ask(Node, Slots) ->
    case request_answers(Node, Slots, barrel_p2p_child_inquiry:patience_ms()) of
        Answers when length(Answers) =:= length(Slots) -> lists:map(fun check_answer/1, Answers);
        _ -> [unknown || _ <- Slots]
    end.

request_answers(Node, Slots, Ms) ->
    try
        case barrel_p2p_child_connector:await(Node, Ms) of
            true -> barrel_p2p_remote:call_server({barrel_p2p_ownership, Node}, {inquire, Slots}, Ms);
            false -> {error, no_channel}
        end
    catch
        exit:{Reason, {gen_server, call, _}} -> {error, Reason}
    end.

check_answer(Term) ->
    case barrel_p2p_child_inquiry:is_answer(Term) of
        true -> Term;
        false -> unknown
    end.
