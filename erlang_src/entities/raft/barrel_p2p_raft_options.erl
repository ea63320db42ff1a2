%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Checks the options of {@link barrel_p2p_raft}. Runs in the caller.
-module(barrel_p2p_raft_options).

%% API
-export([parse/1, is_name/1, uses_maps/0]).

-export_type([options/0]).

-type options() :: #{name := barrel_p2p_raft:name(), servers := [node()]}.

%% The name becomes that of a directory, in which a byte can take three.
-define(MAX_NAME_BYTES, 80).

%% @doc Takes a map or a keyword list, and sorts the servers.
-spec parse(term()) -> {ok, options()} | {error, barrel_p2p_raft:reason()}.
parse(Given) ->
    case {barrel_p2p_options:to_map(Given), needs_servers()} of
        {#{name := _, servers := _} = Options, _} -> check_values(Options);
        {#{name := _} = Options, false} -> check_values(Options#{servers => []});
        {#{name := _}, true} -> {error, {missing_option, servers}};
        {#{}, _} -> {error, {missing_option, name}};
        {Invalid, _} -> {error, {invalid_option, Invalid}}
    end.

%% @doc Whether a term can name a group.
-spec is_name(term()) -> boolean().
is_name(Name) when is_atom(Name), Name =/= '', Name =/= '.', Name =/= '..' ->
    byte_size(atom_to_binary(Name)) =< ?MAX_NAME_BYTES;
is_name(_Other) ->
    false.

%% @doc Whether maps take the place of all groups. Named shells connect and end in any order, which a
%% group would not outlast.
-spec uses_maps() -> boolean().
uses_maps() ->
    is_alive() andalso barrel_p2p_mode:is_development().

needs_servers() ->
    is_alive() andalso not uses_maps().

check_values(#{servers := Servers} = Options) ->
    Subject = {"barrel_p2p_raft:start_link", [name, servers]},
    case barrel_p2p_options:check(Subject, fun is_option/1, Options) of
        ok -> {ok, Options#{servers := lists:sort(Servers)}};
        {error, _} = Error -> Error
    end.

is_option({name, Name}) ->
    is_name(Name);
is_option({servers, []}) ->
    not needs_servers();
is_option({servers, Nodes}) when length(Nodes) =:= 1; length(Nodes) =:= 3; length(Nodes) =:= 5 ->
    lists:all(fun is_node/1, Nodes) andalso lists:uniq(Nodes) =:= Nodes;
is_option(_Other) ->
    false.

is_node(Node) ->
    is_atom(Node) andalso re:run(atom_to_binary(Node), "^[^@\\s,]+@[^@\\s,]+\\z") =/= nomatch.
