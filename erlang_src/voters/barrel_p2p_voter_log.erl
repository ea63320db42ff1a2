%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Logs the changes of the voters that had no consent. The functions run in the caller.
-module(barrel_p2p_voter_log).

%% API
-export([report_force/2, report_rival/1]).

%% @doc Reports that this node has begun a lineage without these voters.
-spec report_force(barrel_p2p_voter_machine:force(), Without :: [binary()]) -> ok.
report_force(Cause, Without) ->
    barrel_p2p_log:report(warning, "the voters go on without the consent of a majority", #{
        without => unicode:characters_to_binary(barrel_p2p_majority_text:list(Without)),
        cause => explain(Cause),
        remedy => <<"none if those disks are gone; if their nodes still run, repair the network or stop them">>
    }).

explain(younger_of_two) -> <<"one of two voters has ended, and a new node replaces it">>;
explain(heirs) -> <<"all missing voters have returned with empty or restored disks">>;
explain(departed) -> <<"the missing voters have ended in a drain or a stop, before they could retire">>;
explain(retired) -> <<"the missing voters have ended, and a node that has retired in a drain takes over again">>;
explain(restarted) -> <<"the cluster has started by force-start, or from restored disks">>;
explain(forget) -> <<"an operator has forgotten a voter">>.

%% @doc Reports that this node has given up a value by which it had a quorum.
-spec report_rival(Winner :: binary()) -> ok.
report_rival(Winner) ->
    barrel_p2p_log:report(error, "this node has met a second set of voters, and joins it", #{
        node => Winner,
        cause => <<"the nodes were founded apart, or one side has gone on without the consent of the other">>,
        effect => <<"until now, both sides may have run the singletons and jobs that have a quorum">>,
        remedy => <<
            "check their results, and barrel_p2p losses; run at least three voters, and give each node contacts"
        >>
    }).
