%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Gives a client without a token that of the local node which it was started to control.
%%%
%%% Such clients are remote shells, and `rpc', `pid' and `stop' of a mix release. They ask over the
%%% admin socket, which only the node's user can open, and which already gives full control of the
%%% node. The node then admits them like any other holder of its token.
-module(barrel_p2p_token_local).

%% API
-export([adopt/1]).

%% Below OTP's default time for the setup of a channel, which waits for this.
-define(CALL_MS, 5000).

%% @doc Puts the token of the node that `-remsh' or `RELEASE_NODE' names into the environment of
%% this VM. `Host' completes a name without one. Does nothing unless this user runs that node here.
-spec adopt(Host :: string()) -> ok.
adopt(Host) ->
    %% The text of a token must not stay on the heap of the caller.
    {_, Monitor} = spawn_monitor(fun() -> adopt_first(targets(Host)) end),
    receive
        {'DOWN', Monitor, process, _, _} -> ok
    end.

targets(Host) ->
    Release = os:getenv("RELEASE_NODE", ""),
    Names =
        case barrel_p2p_flags:last(remsh) of
            {ok, Shell} -> [Shell, Release];
            undefined -> [Release]
        end,
    lists:uniq([with_host(Name, Host) || Name <- Names, Name =/= ""]).

with_host(Name, Host) ->
    case lists:member($@, Name) of
        true -> Name;
        false -> Name ++ "@" ++ Host
    end.

adopt_first([]) ->
    ok;
adopt_first([Node | Others]) ->
    case call(Node, barrel_p2p_token, status, []) of
        {ok, #{state := State}} when State =:= expired; State =:= revoked ->
            report_ended(Node, State);
        {ok, #{source := {file, File}}} ->
            set_variable("BARREL_P2P_TOKEN_FILE", {ok, File});
        {ok, #{source := variable}} ->
            set_variable("BARREL_P2P_TOKEN", call(Node, os, getenv, ["BARREL_P2P_TOKEN"]));
        {ok, #{source := key}} ->
            set_variable("BARREL_P2P_TOKEN", call(Node, barrel_p2p_config, get, [token]));
        {ok, none} ->
            ok;
        error ->
            adopt_first(Others)
    end.

set_variable(Name, {ok, Value}) when is_list(Value); is_binary(Value) ->
    true = os:putenv(Name, unicode:characters_to_list(Value, file:native_name_encoding())),
    ok;
set_variable(_Name, _Missing) ->
    ok.

report_ended(Node, State) ->
    Remedy = ["give it a new token, or stop it with: barrel_p2p rpc ", Node, " init stop"],
    barrel_p2p_log:report(error, "the token of the node has ended, so it admits no client", #{
        peer => unicode:characters_to_binary(Node),
        state => State,
        remedy => unicode:characters_to_binary(Remedy)
    }).

call(Name, Module, Function, Arguments) ->
    case barrel_p2p_admin_socket:find(Name) of
        {ok, Socket, Node} ->
            Words = [atom_to_binary(Atom) || Atom <- [Node, Module, Function]],
            Request = {"rpc", Words ++ [term_to_binary(Arguments)], ?CALL_MS},
            _ = barrel_p2p_admin_socket:send(Socket, Request),
            Reply = barrel_p2p_admin_socket:recv(Socket, ?CALL_MS),
            ok = gen_tcp:close(Socket),
            case Reply of
                {ok, {ok, Result}} -> {ok, Result};
                _ -> error
            end;
        {error, _} ->
            error
    end.
