%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Finds jobs and their states in this node's copy of the reminders. Runs in the caller.
-module(barrel_p2p_job_list).

%% API
-export([states/0, await_index/1, list/3, select/2, read/1, to_id/1]).

-type id() :: barrel_p2p_reminder_store:id().
-type queue() :: barrel_p2p_reminder:queue().
-type job() :: barrel_p2p_queue:job().

%% @doc Returns all states of a job.
-spec states() -> [barrel_p2p_queue:state(), ...].
states() ->
    [scheduled, due, running, retrying, set_aside].

%% @doc Waits for the first sync, and until the index has the caller's earlier writes.
-spec await_index(queue()) -> ok | {error, barrel_p2p_reminder:option_error() | barrel_p2p_reminder:error()}.
await_index(Queue) ->
    %% A lookup of any key does both.
    case barrel_p2p_reminder:get(Queue, any_key) of
        {error, _} = Error -> Error;
        _ -> ok
    end.

%% @doc Returns the earliest `Max' jobs in a state. Scans the queues.
-spec list({queue, queue()} | all, barrel_p2p_queue:state() | any, Max :: non_neg_integer()) -> [job()].
list(Queues, Wanted, Max) ->
    Read = fun(Id) -> [Job || #{state := State} = Job <- read(Id), Wanted =:= any orelse State =:= Wanted] end,
    Ids = barrel_p2p_reminder_index:earliest(Queues, to_filter(Wanted), fun(Id) -> Read(Id) =/= [] end, Max),
    lists:flatmap(Read, Ids).

to_filter(State) when State =:= retrying; State =:= set_aside -> State;
to_filter(_State) -> any.

%% @doc Returns all jobs of a queue whose key a function accepts, the earliest first.
-spec select(queue(), fun((Key :: term()) -> boolean())) -> [id()].
select(Queue, Accepts) ->
    IsSelected = fun({_, Key, _} = Id) -> Accepts(Key) andalso is_current(Id) end,
    barrel_p2p_reminder_index:earliest({queue, Queue}, any, IsSelected, barrel_p2p_reminder_index:size()).

%% @doc Returns a job, unless it has ended or was replaced.
-spec read(id()) -> [job()].
read(Id) ->
    case is_current(Id) of
        true -> lists:map(fun to_job/1, barrel_p2p_reminder:read(Id));
        false -> []
    end.

%% @doc Returns the id by which an operator names a job. A key can be too long to show, or impossible to type.
-spec to_id(Key :: term()) -> binary().
to_id(Key) ->
    barrel_p2p_redact:id(Key).

is_current({[], _, _}) ->
    false;
is_current({Queue, Key, Fence}) ->
    case lists:reverse(barrel_p2p_reminder_index:find(Queue, Key)) of
        [{Fence, _, State} | _] -> State =/= done;
        _ -> false
    end.

to_job(#{at := At} = Reminder) ->
    Fields = [queue, key, payload, fence, last_error, deaths, every, next],
    Job = (maps:with(Fields, Reminder))#{
        at => maps:get(retry_at, Reminder, At),
        attempts => maps:get(attempts, Reminder, 0),
        node => barrel_p2p_reminder:owner(Reminder)
    },
    add_state(Reminder, Job).

add_state(#{set_aside := true}, Job) ->
    Job#{state => set_aside};
add_state(#{started := #{node := Node, at := At}}, Job) ->
    Job#{state => running, node := Node, at := At};
add_state(#{attempts := Count}, Job) when Count > 0 ->
    Job#{state => retrying};
add_state(#{failed := Reason}, Job) ->
    Job#{state => scheduled, last_error => Reason};
add_state(_Reminder, #{at := At} = Job) ->
    case At > barrel_p2p_clock:now(millisecond) of
        true -> Job#{state => scheduled};
        false -> Job#{state => due}
    end.
