%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Brings a request to the node of its key, and repeats it while it is refused. Runs in the caller.
-module(barrel_p2p_entity_request).

%% API
-export([send/4]).

-type name() :: barrel_p2p_entity:name().
-type key() :: barrel_p2p_entity:key().
-type request() :: barrel_p2p_entity_partition:request().

%% @doc Sends a request to a key in its normal form, and waits for the result. The request runs at most once.
-spec send(name(), key(), request(), barrel_p2p_time:deadline()) -> barrel_p2p_entity_caller:result().
send(Name, Key, Request, Deadline) ->
    %% a key that runs here needs no lookup of its partition
    case barrel_p2p_entity_delivery:run({Name, Key, Request, undefined}, Deadline) of
        {reply, Result} -> Result;
        {failed, Reason} -> {error, Reason};
        refused -> route(Name, Key, Request, Deadline)
    end.

route(Name, Key, Request, Deadline) ->
    Find = fun() -> barrel_p2p_shard_children:find_target(Name, Key) end,
    Send = fun(Target) -> send_once({Name, Key, Request, Target}, Deadline) end,
    try barrel_p2p_child_call:repeat(Find, Send, Deadline) of
        {reply, Result} ->
            Result;
        {failed, Reason} when Reason =:= shutdown; Reason =:= noproc ->
            case barrel_p2p_child_slots:exists() andalso barrel_p2p_time:time_left(Deadline) =/= 0 of
                true -> route(Name, Key, Request, Deadline);
                false -> {error, noproc}
            end;
        {failed, Reason} ->
            {error, Reason};
        no_target ->
            {error, noproc}
    catch
        %% a process for the way to another node was not started
        error:Limit when Limit =:= system_limit; Limit =:= {erpc, system_limit} -> {error, overloaded}
    end.

send_once({_Name, _Key, _Request, Target} = Envelope, Deadline) ->
    case barrel_p2p_child_call:locate(Target) of
        {local, _Gate} -> barrel_p2p_entity_delivery:run(Envelope, Deadline);
        {remote, Node} -> send_remote(Node, Envelope, Deadline);
        nowhere -> refused
    end.

send_remote(Node, {_Name, Key, Request, Target} = Envelope, Deadline) ->
    case barrel_p2p_entity_relay_client:call(Node, Envelope, Deadline) of
        previous_release -> barrel_p2p_child_call:send_remote(Node, Target, {entity, Key, Request}, Deadline, wait);
        Result -> Result
    end.
