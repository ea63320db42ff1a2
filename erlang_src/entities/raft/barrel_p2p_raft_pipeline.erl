%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Has a batch of commands applied, with one message to the node of the leader and one back.
%%% A process beside the leader collects the replies, so that a slow client does not block it.
-module(barrel_p2p_raft_pipeline).

%% API
-export([send/3]).
%% Called by other nodes
-export([run/3]).

-type route() :: barrel_p2p_raft_locator:route().
-type commands() :: [barrel_p2p_raft_machine:command(), ...].
-type result() :: {ok, Replies :: [term()]} | {error, term()}.

%% @doc Returns a reply for each command. After an error any of them may still take effect.
-spec send(route(), commands(), timeout()) -> result().
send({{_, Node}, _Term} = Route, Commands, Timeout) ->
    try
        barrel_p2p_remote:call(Node, ?MODULE, run, [Route, Commands, Timeout], Timeout)
    catch
        error:{exception, undef, _} -> send_to_previous_release(Route, Commands, Timeout);
        _:Reason -> {error, Reason}
    end.

%% `ra' also takes the commands from another node, each in its own message.
send_to_previous_release({{_, Node}, _Term} = Route, Commands, Timeout) ->
    case barrel_p2p_remote:run(Node, fun() -> run(Route, Commands, Timeout) end, Timeout) of
        {ok, Result} -> Result;
        TimeoutOrUnreachable -> {error, TimeoutOrUnreachable}
    end.

%% @private
-spec run(route(), commands(), timeout()) -> result().
run({Leader, Term}, Commands, Timeout) ->
    barrel_p2p_raft_ra:pipeline(Leader, Term, Commands, Timeout).
