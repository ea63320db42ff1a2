%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The admin commands that list reminders and their queues. They run in the command's process, and do not open the map of reminders.
-module(barrel_p2p_admin_reminders).

%% Commands
-export([reminders/2, queues/2]).
%% API
-export([list_queues/1, format_time/1]).

-define(DEFAULT_LIMIT, 20).
%% The rows are sent in one reply.
-define(MAX_LIMIT, 1000).
%% The end of the year 9999, in milliseconds since 1970.
-define(MAX_DATE_MS, 253402300799999).

%% @doc Lists the earliest reminders of the cluster, with shortened keys and payloads, and their total.
-spec reminders([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
reminders([], Timeout) ->
    reminders([#{}], Timeout);
reminders([#{limit := Limit}], _) when Limit > ?MAX_LIMIT ->
    {error, io_lib:format("--limit is at most ~b; barrel_p2p_reminder:list/1 returns more", [?MAX_LIMIT])};
reminders([Options], _) ->
    case barrel_p2p_map_sup:find(barrel_p2p_reminder:map()) of
        {ok, _} ->
            {Filter, Total} = select(Options),
            Reminders = barrel_p2p_reminder:list(all, Filter, maps:get(limit, Options, ?DEFAULT_LIMIT)),
            {ok, #{next => lists:map(fun row/1, Reminders), total => Total}};
        error ->
            {ok, #{next => [], total => undefined, note => <<"no reachable node uses reminders">>}}
    end.

select(#{set_aside := true}) ->
    {set_aside, lists:sum([Count || #{set_aside := Count} <- barrel_p2p_reminder:queues(?MAX_LIMIT)])};
select(_Options) ->
    {any, maps:get(stored, barrel_p2p_reminder:stats())}.

%% @doc Lists the queues that have reminders or a worker on this node.
-spec queues([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
queues([], _) ->
    {ok, list_queues(?MAX_LIMIT)}.

%% @doc Returns the rows of {@link queues/2}.
-spec list_queues(Max :: pos_integer()) -> [map()].
list_queues(Max) ->
    lists:map(fun queue_row/1, barrel_p2p_reminder:queues(Max)).

queue_row(#{name := Name, nodes := Nodes, jobs := Jobs} = Queue) ->
    Counts = [stored, failed, workers, unacknowledged, retrying, set_aside, attempts],
    Local = maps:with([running, done, failures], Jobs),
    Row = maps:merge(maps:with(Counts, Queue), maps:from_keys([running, done, failures], undefined)),
    maps:merge(Row#{name => barrel_p2p_admin_text:short_term(Name), nodes => length(Nodes)}, Local).

row(#{key := Key, at := At, payload := Payload, fence := Fence} = Reminder) ->
    #{
        key => barrel_p2p_admin_text:short_term(Key),
        time => format_time(At),
        at_ms => At,
        owner => barrel_p2p_reminder:owner(Reminder),
        payload => barrel_p2p_admin_text:short_term(Payload),
        fence => Fence,
        queue => format_queue(Reminder),
        repeat => format_repeat(Reminder),
        attempts => maps:get(attempts, Reminder, 0),
        set_aside => maps:get(set_aside, Reminder, false)
    }.

format_queue(#{queue := Queue}) -> barrel_p2p_admin_text:short_term(Queue);
format_queue(_) -> undefined.

format_repeat(#{failed := _}) -> <<"failed">>;
format_repeat(#{every := Ms}) -> <<"every ", (integer_to_binary(Ms))/binary, " ms">>;
format_repeat(#{next := Function}) -> barrel_p2p_admin_text:short_term(Function);
format_repeat(_) -> undefined.

%% @doc Formats milliseconds since 1970 as in RFC 3339.
-spec format_time(integer()) -> binary().
format_time(Ms) when Ms >= 0, Ms =< ?MAX_DATE_MS ->
    list_to_binary(calendar:system_time_to_rfc3339(Ms, [{unit, millisecond}, {offset, "Z"}]));
format_time(Ms) ->
    <<(integer_to_binary(Ms))/binary, " ms">>.
