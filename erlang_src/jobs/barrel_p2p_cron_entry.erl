%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Checks the entries of a worker's option `cron', and computes their times. Runs in the caller.
-module(barrel_p2p_cron_entry).

%% API
-export([parse/2, times/2, list_surprises/1]).

-export_type([entry/0]).

-type entry() :: #{key := term(), schedule := binary(), timezone := binary(), payload := term()}.

-define(DEFAULTS, #{timezone => <<"UTC">>, payload => undefined}).
%% The limit of a job.
-define(MAX_BYTES, 61440).

%% @doc Returns the entries with their defaults, or the first error.
-spec parse(barrel_p2p_reminder:queue(), Given :: [term()]) ->
    {ok, [entry()]} | {error, {invalid_cron, Entry :: term(), Cause :: binary()}}.
parse(Queue, Given) ->
    parse(Queue, Given, #{}).

parse(_Queue, [], ByKey) ->
    {ok, maps:values(ByKey)};
parse(Queue, [Given | Rest], ByKey) ->
    case parse_entry(Queue, barrel_p2p_options:to_map(Given)) of
        {ok, #{key := Key}} when is_map_key(Key, ByKey) ->
            {error, {invalid_cron, Given, <<"another entry has this key">>}};
        {ok, #{key := Key} = Entry} ->
            ok = report_surprises(Queue, Entry),
            parse(Queue, Rest, ByKey#{Key => Entry});
        {error, Cause} ->
            {error, {invalid_cron, Given, Cause}}
    end.

parse_entry(Queue, #{key := Key, schedule := Schedule} = Given) ->
    #{timezone := Zone, payload := Payload} = Entry = maps:merge(?DEFAULTS, Given),
    case {to_binary(Schedule), to_binary(Zone), fits(Queue, Key, Payload)} of
        _ when map_size(Entry) > 4 ->
            {error, <<"an entry has only key, schedule, timezone and payload">>};
        {_, _, false} ->
            {error, <<"key and payload exceed 60 KiB, or the key is nested too deeply">>};
        {Text, Name, true} when is_binary(Text), is_binary(Name) ->
            check_times(Entry#{key := barrel_p2p_canonical:normalize(Key), schedule := Text, timezone := Name});
        _ ->
            {error, <<"schedule and timezone must be strings">>}
    end;
parse_entry(_Queue, _Given) ->
    {error, <<"an entry is a map or a keyword list with key and schedule">>}.

to_binary(Text) ->
    try
        unicode:characters_to_binary(Text)
    catch
        error:badarg -> error
    end.

fits(Queue, Key, Payload) ->
    barrel_p2p_canonical:check(Key, Payload, ?MAX_BYTES) =:= ok andalso
        iolist_size([barrel_p2p_canonical:encode({Queue, Key}), barrel_p2p_term:encode(Payload)]) =< ?MAX_BYTES.

check_times(Entry) ->
    case times(Entry, barrel_p2p_clock:now(millisecond)) of
        {ok, _} -> {ok, Entry};
        {error, _} = Error -> Error
    end.

%% @doc Returns the last time up to `Now' and the first after it, in milliseconds since 1970.
-spec times(entry(), Now :: integer()) -> {ok, {Due :: integer(), Next :: integer()}} | {error, binary()}.
times(#{schedule := Schedule, timezone := Zone}, Now) ->
    barrel_p2p_calendar:cron_times(Schedule, Zone, Now).

report_surprises(Queue, #{key := Key, schedule := Schedule}) ->
    Fields = #{queue => Queue, key => Key, schedule => Schedule},
    Report = fun({What, Remedy}) -> barrel_p2p_log:report(warning, What, Fields#{remedy => Remedy}) end,
    lists:foreach(Report, list_surprises(Schedule)).

%% @doc Returns where a valid expression runs more often than it seems to.
-spec list_surprises(Schedule :: binary()) -> [{What :: string(), Remedy :: binary()}].
list_surprises(Schedule) ->
    Fields = lists:reverse(string:tokens(binary_to_list(Schedule), " \t\r\n\v\f")),
    Sizes = [{"weekday", 7}, {"month", 12}, {"day", 31}, {"hour", 24}, {"minute", 60}, {"second", 60}],
    Steps = lists:zipwith(fun check_steps/2, Fields, lists:sublist(Sizes, length(Fields))),
    check_days(Fields) ++ lists:append(Steps).

check_days([[First | _] = Weekday, _Month, Day | _]) when First =/= $+ ->
    case [Field || Field <- [Day, Weekday], Field =:= "*" orelse Field =:= "?"] of
        [] ->
            Remedy = ["if both must match, write the weekday as +", Weekday, "; else use two entries"],
            [{"a cron schedule runs on its days, and also on its weekdays", iolist_to_binary(Remedy)}];
        _ ->
            []
    end;
check_days(_Fields) ->
    [].

check_steps(Field, {Name, Size}) ->
    Steps = lists:map(fun string:to_integer/1, tl(string:split(Field, "/", all))),
    What = "a step of a cron schedule exceeds the field " ++ Name ++ ", so it matches each first value",
    Remedy = <<"list the times, or add a job with the option every">>,
    [{What, Remedy} || {Step, _} <- Steps, is_integer(Step), Step > Size].
