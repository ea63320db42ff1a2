%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reads and writes the fields of a module's `#state{}' record by name. The layout comes from
%%% the module's debug information, so a test does not depend on the order of the fields.
-module(test_state).

-export([get/2, get/3, set/4, gossip_handle/0]).

%% @doc A field of the server that is registered under the name of its module.
-spec get(module(), Field :: atom()) -> term().
get(Module, Field) ->
    get(Module, Field, sys:get_state(Module, infinity)).

-spec get(module(), Field :: atom(), State :: tuple()) -> term().
get(Module, Field, State) ->
    element(position(Module, Field), State).

-spec set(module(), Field :: atom(), Value :: term(), State :: tuple()) -> tuple().
set(Module, Field, Value, State) ->
    setelement(position(Module, Field), State, Value).

%% @doc The handle of the gossip node that the process `barrel_p2p_gossip' serves.
-spec gossip_handle() -> barrel_p2p_nif:node_handle() | undefined.
gossip_handle() ->
    get(barrel_p2p_gossip, handle, get(barrel_p2p_dispatcher, gossip, sys:get_state(barrel_p2p_gossip, infinity))).

position(Module, Field) ->
    {Module, Beam, _} = code:get_object_code(Module),
    {ok, {Module, [{abstract_code, {_, Forms}}]}} = beam_lib:chunks(Beam, [abstract_code]),
    [Fields] = [Fields || {attribute, _, record, {state, Fields}} <- Forms],
    [Position] = [N || {N, Form} <- lists:enumerate(2, Fields), name(Form) =:= Field],
    Position.

name({typed_record_field, Untyped, _Type}) -> name(Untyped);
name({record_field, _, {atom, _, Name}}) -> Name;
name({record_field, _, {atom, _, Name}, _Default}) -> Name.
