%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Readiness: whether a load balancer should send work to this node.
%%%
%%% A starting node is not ready until it has joined one of its `contact_nodes', or none is reachable
%%% ({@link barrel_p2p_join_status}). The functions run in the caller.
-module(barrel_p2p_ready).

%% API
-export([ready/0, format_reason/1]).
%% Internal, exported for tests
-export([boot/1]).

-export_type([reason/0]).

-type reason() ::
    %% other applications have not started yet
    starting
    | stopping
    | not_distributed
    | endpoint_closed
    | barrel_p2p_join_status:reason()
    | draining.

%% @doc Returns `ok' if this node is ready, or all reasons why it is not.
-spec ready() -> ok | {error, [reason(), ...]}.
ready() ->
    Checks = [fun() -> boot(init:get_status()) end, fun endpoint/0, fun barrel_p2p_join_status:reasons/0, fun drain/0],
    case lists:append([Check() || Check <- Checks]) of
        [] -> ok;
        Reasons -> {error, Reasons}
    end.

%% @doc Returns a readable text for a reason.
-spec format_reason(reason()) -> binary().
format_reason(not_started) -> <<"the application barrel_p2p does not run">>;
format_reason(starting) -> <<"the node is starting">>;
format_reason(stopping) -> <<"the node is stopping">>;
format_reason(not_distributed) -> <<"the node has no name">>;
format_reason(endpoint_closed) -> <<"no UDP port is open">>;
format_reason({joining, Nodes}) -> names("the node is joining ", Nodes);
format_reason({refused, Nodes}) -> names("the node was not joined with ", Nodes);
format_reason({dns, joining}) -> <<"the node is joining its contacts from DNS">>;
format_reason({dns, refused}) -> <<"the node was not joined with its contacts from DNS">>;
format_reason({dns, unresolved}) -> <<"the lookup of the node's contacts in DNS fails">>;
format_reason(draining) -> <<"the node is draining">>.

names(Text, Nodes) ->
    unicode:characters_to_binary([Text | lists:join(", ", [atom_to_list(Node) || Node <- Nodes])]).

%% @private Takes the result of `init:get_status/0' and checks the boot script's progress, which is `started'
%% once all applications of a release run. The first element also waits for command-line functions such as
%% `-eval', which may never return.
-spec boot({starting | started | stopping, Progress :: term()}) -> [reason()].
boot({stopping, _}) -> [stopping];
boot({_, started}) -> [];
boot({_, _}) -> [starting].

endpoint() ->
    case {node(), barrel_p2p_endpoint:port()} of
        {'nonode@nohost', _} -> [not_distributed];
        {_, undefined} -> [endpoint_closed];
        {_, {ok, _}} -> []
    end.

drain() ->
    [draining || barrel_p2p_drain_flag:is_set()].
