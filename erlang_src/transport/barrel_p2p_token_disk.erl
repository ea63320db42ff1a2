%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Compares the token of a member with the cluster and the authority that its disk remembers.
%%%
%%% The files are in the directory of the maps, so they are moved and removed with the data. They
%%% are written only when the application runs: at boot the directory may not be configured yet.
%%% The functions run in the calling process, and work in early boot.
-module(barrel_p2p_token_disk).

%% API
-export([check/3, use/0, has_had_token/0]).

%% @doc For an endpoint that is about to open. Fails if the disk is of another cluster.
-spec check(barrel_p2p_endpoint:spec(), Name :: binary(), barrel_p2p_nif:tokens() | undefined) ->
    ok | barrel_p2p_token:error().
check(#{mode := member}, Name, Tokens) when Tokens =/= undefined ->
    case whereis(barrel_p2p_vm:supervisor()) of
        undefined -> barrel_p2p_nif:token_check_disk(Tokens, dir(Name));
        _ -> barrel_p2p_nif:token_use_disk(Tokens, dir(Name))
    end;
check(_Spec, _Name, _Tokens) ->
    ok.

%% @doc For the start of the application. Repeats the check, and writes the missing files.
-spec use() -> ok | barrel_p2p_token:error().
use() ->
    case barrel_p2p_endpoint_table:lookup(open) of
        #{mode := member, name := Name, tokens := Tokens} when Tokens =/= undefined ->
            barrel_p2p_nif:token_use_disk(Tokens, dir(Name));
        _ ->
            ok
    end.

%% @doc Whether a node with a token has used the disk of this node.
-spec has_had_token() -> boolean().
has_had_token() ->
    case prim_file:read_file_info(filename:join(dir(node()), "authority")) of
        {ok, _} -> true;
        {error, _} -> false
    end.

dir(Name) ->
    barrel_p2p_config:get(barrel_p2p_map_data_dir, Name).
