%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Brings a request to the node of its key, and repeats it while it is refused. Runs in the caller.
-module(barrel_p2p_entity_request).

%% API
-export([send/4, send_to_partition/3]).
%% In a partition
-export([from_previous_release/1]).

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

%% @doc Like {@link send/4}, for a request that concerns no key.
-spec send_to_partition(barrel_p2p_child_call:target(), request(), barrel_p2p_time:deadline()) ->
    barrel_p2p_entity_caller:result().
send_to_partition({{ring, Name, _Size}, _Index} = Target, Request, Deadline) ->
    route(fun() -> Target end, {Name, none, Request}, Deadline).

%% A key that is found here has its normal form.
call_directly(Name, Key, Request, Deadline) ->
    case barrel_p2p_entity_delivery:find_direct(Name, Key, Request) of
        {ok, Way} -> barrel_p2p_entity_delivery:run(Way, Key, Request, Deadline);
        error -> not_run
    end.

normalize_and_route(Name, Key, Request, Deadline) ->
    case barrel_p2p_canonical:is_too_deep(Key) of
        true ->
            {error, too_deep};
        false ->
            Normal = barrel_p2p_canonical:normalize(Key),
            route(fun() -> barrel_p2p_shard_children:find_target(Name, Normal) end, {Name, Normal, Request}, Deadline)
    end.

route(Find, {Name, Key, Request} = Message, Deadline) ->
    Send = fun(Target) -> send_once({Name, Key, Request, Target}, Deadline) end,
    try barrel_p2p_child_call:repeat(Find, Send, Deadline) of
        {reply, Result} ->
            Result;
        {failed, Reason} when Reason =:= shutdown; Reason =:= noproc ->
            case barrel_p2p_child_slots:exists() andalso barrel_p2p_time:time_left(Deadline) =/= 0 of
                true -> route(Find, Message, Deadline);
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

send_remote(Node, Envelope, Deadline) ->
    case barrel_p2p_entity_relay_client:call(Node, Envelope, Deadline) of
        previous_release -> send_to_previous_release(Node, Envelope, Deadline);
        Result -> Result
    end.

send_to_previous_release(Node, {_Name, Key, Request, Target}, Deadline) ->
    case to_previous_release(Request) of
        unknown -> {failed, {previous_release, Node}};
        Known -> barrel_p2p_child_call:send_remote(Node, Target, {entity, Key, Known}, Deadline, wait)
    end.

to_previous_release({call, [Caller | _], Depth, Message}) -> {call, Caller, Depth, Message};
to_previous_release({cast, _Callers, Message}) -> {cast, Message};
to_previous_release({Step, _Callers}) when Step =:= delete; Step =:= delete_next -> Step;
to_previous_release({wake, _Callers, _When}) -> unknown;
to_previous_release({list_keys, _Cursor, _Limit}) -> unknown;
to_previous_release(Unchanged) -> Unchanged.

%% @doc Converts a request of a node of the previous release, which has no `$callers'.
-spec from_previous_release(term()) -> request().
from_previous_release({call, Caller, Depth, Message}) -> {call, [Caller], Depth, Message};
from_previous_release({cast, Message}) -> {cast, [], Message};
from_previous_release(Step) when Step =:= delete; Step =:= delete_next -> {Step, []};
from_previous_release(Unchanged) -> Unchanged.
