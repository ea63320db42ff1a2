%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Admin commands for the tokens of a running cluster. Runs in the command's process.
-module(barrel_p2p_admin_token).

%% Commands
-export([token_list/2, revoke/2]).
%% Internal
-export([row/1]).

%% @doc Lists the tokens of the members and of this node's clients, the members without one, and the
%% revocations that this node knows. `token revoke' reads `authority' and `statement'.
-spec token_list([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
token_list([], _) ->
    case barrel_p2p_node_state:tokens() of
        #{own := #{authority := Authority}, used := Used, without := Without} ->
            OfMembers = lists:map(fun row/1, Used),
            NoToken = [#{id => none, members => Without} || Without =/= []],
            OfClients = lists:map(fun client_row/1, barrel_p2p_token:clients()),
            Revoked = [
                #{id => Id, state => revoked, statement => Statement}
             || {Id, Statement} <- lists:sort(maps:to_list(barrel_p2p_token:statements()))
            ],
            Defaults = #{authority => Authority, members => []},
            {ok, merge_rows(OfMembers ++ NoToken ++ OfClients ++ Revoked, Defaults)};
        none ->
            {error, "this node has no token; token list --authority DIR lists the tokens of an authority"}
    end.

client_row({Grant, Time, Address}) ->
    row(Grant#{
        state => barrel_p2p_token:state(Grant),
        last_client => barrel_p2p_admin_text:date(Time),
        client_address => Address
    }).

%% Returns one row for each id, in the place of its first one. Later fields win.
merge_rows(Rows, Defaults) ->
    Merge = fun(#{id := Id} = Row, ById) ->
        ById#{Id => maps:merge(maps:get(Id, ById, Defaults), Row)}
    end,
    Merged = lists:foldl(Merge, #{}, Rows),
    Ids = lists:uniq([Id || #{id := Id} <- Rows]),
    [maps:get(Id, Merged) || Id <- Ids].

%% @doc Fails if a member has not confirmed the revocation, or admits nodes without a token.
-spec revoke([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
revoke([Statement], Timeout) ->
    case barrel_p2p_revocation:revoke(Statement, Timeout) of
        {ok, #{ids := Ids, unconfirmed := Unconfirmed, accept_without_token := Open, stored := Stored} = Result} ->
            Silent = [Node || {Node, _} <- Unconfirmed],
            IsOwn = [1 || #{grant := #{id := Id}} <- [barrel_p2p_token:status()], lists:member(Id, Ids)] =/= [],
            Notes =
                [
                    ["the revocation has no effect while accept_without_token is set on ", names(Open), ": restart these without it"]
                 || Open =/= []
                ] ++
                    [unconfirmed_note(IsOwn, Silent) || Silent =/= []] ++
                    [
                        "no member keeps the revocation over a restart: set BARREL_P2P_REVOKED on all nodes, to the value that token revoke prints"
                     || Stored =:= []
                    ],
            Report = Result#{unconfirmed := Silent, notes => lists:map(fun unicode:characters_to_binary/1, Notes)},
            case Open ++ Silent of
                [] -> {ok, maps:remove(accept_without_token, Report)};
                _ -> {failed, Report}
            end;
        {error, {_Code, Text}} ->
            {error, Text}
    end.

unconfirmed_note(_IsOwn = true, _Silent) ->
    "this node uses the revoked token and is cut off, so it gets no confirmations: repeat the command on a member with another token";
unconfirmed_note(_IsOwn = false, Silent) ->
    ["not confirmed by ", names(Silent), ": a member with a token learns the revocation with its next link; repeat the command to check"].

names(Nodes) ->
    lists:join(", ", [atom_to_list(Node) || Node <- Nodes]).

%% @private Returns a grant as operators read it.
-spec row(Grant :: map()) -> map().
row(#{label := Label, created := Created, expires := Expires} = Grant) ->
    Grant#{
        label := hd([Label || Label =/= <<>>] ++ [undefined]),
        created := barrel_p2p_admin_text:date(Created),
        expires := barrel_p2p_admin_text:date(Expires)
    }.
