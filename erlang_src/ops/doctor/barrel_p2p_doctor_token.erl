%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about the tokens of this node and its members, revocations, and refused peers. Its facts are local
%%% and cheap, so the live page shows these findings too.
-module(barrel_p2p_doctor_token).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).

-export_type([facts/0]).

%% The keys of barrel_p2p_node_state:tokens(), and the number of refused handshakes by their code.
-type facts() :: none | #{own := barrel_p2p_token:status(), used := [map()], without := [node()], refusals := [{atom(), pos_integer()}]}.

%% Nodes or ids that one finding names.
-define(MAX_NAMES, 5).

%% @doc Reads the tokens, and the counters of handshakes.
-spec facts() -> facts().
facts() ->
    case {barrel_p2p_node_state:tokens(), barrel_p2p_endpoint:info()} of
        {#{} = Tokens, #{handshakes := Handshakes}} ->
            Tokens#{refusals => [{Code, Count} || {Code, Count} <- Handshakes, Count > 0, barrel_p2p_token:is_refusal(Code)]};
        _ ->
            none
    end.

%% @doc Evaluates the facts.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(#{own := #{grant := #{id := Id}} = Own, used := Used, without := Without, refusals := Refusals}) ->
    lists:append([
        own_token(Own),
        token_file(Own),
        [other_token(Token) || #{id := Other, state := State} = Token <- Used, Other =/= Id, State =:= expiring orelse State =:= expired],
        optional(Own, Without),
        in_memory(Own),
        [refusal(Code, Count) || {Code, Count} <- Refusals]
    ]);
findings(none) ->
    [].

own_token(#{state := revoked, grant := #{id := Id}} = Own) ->
    [barrel_p2p_finding:new(token_revoked, error, ["the token ", Id, " of this node is revoked"], replace(Own), #{token => Id})];
own_token(#{state := expired, grant := #{id := Id, expires := At}} = Own) ->
    What = ["the token ", Id, " of this node has expired at ", barrel_p2p_admin_text:date(At), ", by its clock"],
    [barrel_p2p_finding:new(token_expired, error, What, replace(Own), #{token => Id})];
own_token(#{refused_as := token_expired, grant := #{id := Id, expires := At}}) when is_integer(At) ->
    What = ["a peer refuses the token ", Id, " as expired, but by the clock of this node it is valid until ", barrel_p2p_admin_text:date(At)],
    Remedy = "compare the clocks of this node and of the peer that its log names, and correct the wrong one",
    [barrel_p2p_finding:new(token_refused, error, What, Remedy, #{token => Id, code => token_expired})];
own_token(#{refused_as := Code, grant := #{id := Id}}) when Code =/= undefined ->
    {Cause, Remedy} = barrel_p2p_token:explain(Code),
    [barrel_p2p_finding:new(token_refused, error, ["a peer refuses this node: ", Cause], Remedy, #{token => Id, code => Code})];
own_token(#{state := expiring, grant := #{id := Id, expires := At}} = Own) ->
    What = ["the token ", Id, " of this node expires at ", barrel_p2p_admin_text:date(At), ", and its links end then"],
    [barrel_p2p_finding:new(token_expiring, warning, What, replace(Own), #{token => Id})];
own_token(_) ->
    [].

replace(#{source := {file, File}}) -> ["make a new one with barrel_p2p token create, and write it to ", File];
replace(#{source := _}) -> "make a new one with barrel_p2p token create, and restart the node with it".

token_file(#{file_error := undefined}) ->
    [];
token_file(#{file_error := Text}) ->
    What = ["the token file has changed and is not accepted, so a restart would fail or leave the cluster: ", Text],
    [barrel_p2p_finding:new(token_file, warning, What, "write a valid token of this cluster to the file", #{})].

other_token(#{id := Id, state := State, expires := At, members := Nodes}) ->
    barrel_p2p_finding:new(
        member_token_expiring,
        warning,
        ["the token ", Id, " of ", names(Nodes), maps:get(State, #{expiring => " expires at ", expired => " has expired at "}),
            barrel_p2p_admin_text:date(At)],
        "make a new one with barrel_p2p token create, and give it to these members; barrel_p2p forget removes those that are gone",
        #{token => Id}
    ).

optional(#{accept_without_token := true}, Without) ->
    [
        barrel_p2p_finding:new(
            accept_without_token,
            warning,
            "accept_without_token is set: the cookie alone admits a node, so a revocation has no effect",
            [
                [["restart ", names(Without), " with a token; then "] || Without =/= []],
                "restart each node without accept_without_token"
            ],
            #{}
        )
    ];
optional(_Own, _Without) ->
    [].

in_memory(#{only_in_memory := []}) ->
    [];
in_memory(#{only_in_memory := Ids, store_error := Error}) ->
    [
        barrel_p2p_finding:new(
            revocation_in_memory,
            warning,
            [
                "the revocation of ", names(Ids), " is only in the memory of this node, so a restart of all nodes may undo it",
                [[": ", Error] || Error =/= undefined]
            ],
            "give the node a token that was made after the revocation, "
            "or the BARREL_P2P_REVOKED that token revoke prints, or a writable node_dir; "
            "a new token may omit the revocation of an expired one",
            #{tokens => lists:sublist(Ids, ?MAX_NAMES)}
        )
    ].

refusal(Code, Count) ->
    {Cause, Remedy} = barrel_p2p_token:explain(Code),
    barrel_p2p_finding:new(
        token_refusals,
        notice,
        io_lib:format("~b handshakes have ended with ~ts since the start: ~ts", [Count, Code, Cause]),
        ["the log names the peers. If one should be admitted: ", Remedy],
        #{code => Code}
    ).

names(Names) ->
    Shown = lists:sublist(Names, ?MAX_NAMES),
    [lists:join(", ", [io_lib:format("~ts", [Name]) || Name <- Shown]), [io_lib:format(" and ~b more", [length(Names) - ?MAX_NAMES]) || Shown =/= Names]].
