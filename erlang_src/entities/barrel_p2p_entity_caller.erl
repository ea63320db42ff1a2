%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The local process that waits for a request to an entity. The functions run in the partition
%%% and in the process of the key.
-module(barrel_p2p_entity_caller).

%% API
-export([reply/2, has_given_up/1, watch/2, unwatch/1]).
%% For `barrel_p2p_entity_delivery'
-export([refuse/2, refer/2]).

-export_type([caller/0, result/0, watch/0]).

%% For a node of the previous release, a process of `barrel_p2p_gate' waits. It exits at the timeout.
-type caller() :: {Alias :: reference(), barrel_p2p_time:deadline()} | {gate, gen_server:from()}.
-type result() :: {ok, Reply :: term()} | {error, Reason :: term()}.
-opaque watch() :: {timer | monitor, reference()} | none.

%% @doc Ends a request. One that is dropped at its timeout also needs this, because a relay has no timer.
-spec reply(caller() | none, result()) -> ok.
reply(none, _Result) -> ok;
reply({gate, From}, Result) -> gen_server:reply(From, Result);
reply(Caller, Result) -> send(Caller, Result).

%% @doc Whether the timeout of the request has passed.
-spec has_given_up(caller() | none) -> boolean().
has_given_up(none) -> false;
has_given_up({gate, {Process, _Tag}}) -> not is_process_alive(Process);
has_given_up({_Alias, Deadline}) -> barrel_p2p_time:time_left(Deadline) =:= 0.

%% @doc Sends this process a message like `DOWN' with this tag, when the caller gives up.
-spec watch(caller(), Tag :: term()) -> watch().
watch({gate, {Process, _}}, Tag) ->
    {monitor, erlang:monitor(process, Process, [{tag, Tag}])};
watch({_Alias, infinity}, _Tag) ->
    none;
watch({Alias, Deadline}, Tag) ->
    {timer, erlang:send_after(barrel_p2p_time:time_left(Deadline), self(), {Tag, Alias, process, none, timeout})}.

%% @doc Undoes {@link watch/2}. Its message may still arrive.
-spec unwatch(watch()) -> ok.
unwatch({monitor, Monitor}) ->
    true = erlang:demonitor(Monitor),
    ok;
unwatch({timer, Timer}) ->
    erlang:cancel_timer(Timer, [{async, true}, {info, false}]);
unwatch(none) ->
    ok.

%% @doc Makes the caller send its request again: to the local partition, or after `refused' to any node.
-spec refuse(caller(), not_run | refused) -> ok.
refuse(Caller, Refusal) ->
    send(Caller, Refusal).

%% @doc Makes the caller wait for the partition, which has been notified of the begun call.
-spec refer(caller(), Partition :: pid()) -> ok.
refer(Caller, Partition) ->
    send(Caller, {begun, Partition}).

send({Alias, _Deadline}, Answer) ->
    Alias ! {Alias, Answer},
    ok.
