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

%% @doc Sends a request to a key, and waits for the result. The request runs at most once.
-spec send(name(), key(), request(), barrel_p2p_time:deadline()) -> barrel_p2p_entity_caller:result().
send(Name, Key, Request, Deadline) ->
    case call_directly(Name, Key, Request, Deadline) of
        {reply, Result} -> Result;
        {failed, Reason} -> {error, Reason};
        not_run -> normalize_and_route(Name, Key, Request, Deadline)
    end.

%% A key that is found here has its normal form.
call_directly(Name, Key, Request, Deadline) ->
    case barrel_p2p_entity_delivery:find_direct(Name, Key, Request) of
        {ok, Way} -> barrel_p2p_entity_delivery:run(Way, Key, Request, Deadline);
        error -> not_run
    end.

normalize_and_route(Name, Key, Request, Deadline) ->
    case barrel_p2p_canonical:is_too_deep(Key) of
        true -> {error, too_deep};
        false -> route(Name, barrel_p2p_canonical:normalize(Key), Request, Deadline)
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

send_once({_Name, Key, Request, Target} = Envelope, Deadline) ->
    case barrel_p2p_child_call:locate(Target) of
        {local, _Gate} -> send_local(Target, Key, Request, Deadline);
        {remote, Node} -> send_remote(Node, Envelope, Deadline);
        nowhere -> refused
    end.

send_local(Target, Key, Request, Deadline) ->
    case barrel_p2p_entity_delivery:find_queue(Target) of
        {ok, Way} ->
            case barrel_p2p_entity_delivery:run(Way, Key, Request, Deadline) of
                not_run -> send_local(Target, Key, Request, Deadline);
                Result -> Result
            end;
        refused ->
            refused
    end.

send_remote(Node, {_Name, Key, Request, Target} = Envelope, Deadline) ->
    case barrel_p2p_entity_relay_client:call(Node, Envelope, Deadline) of
        previous_release -> barrel_p2p_child_call:send_remote(Node, Target, {entity, Key, Request}, Deadline, wait);
        Result -> Result
    end.
