%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Each read of the map, and each check, finds the last acknowledged write that has had the time to
%%% arrive, or one that was not finished before that began. So a write with one copy returns with its disk.
%%%
%%% A removal is a write, and a failed write may have been made. Only a wrong clock changes the order. A
%%% value may outlast a later removal only if its writer stays apart from the remover for more than a week.
-module(check_map).

%% Rule
-export([verdicts/1, probes/0]).

-include("check.hrl").

-import(check_history, [verdict/4]).

%% A clock that was ahead may have pulled the stamps of other nodes along by this much.
-define(DRIFT_MS, 500).
%% The default of `tombstone_ttl_ms', for which a tombstone stays in any case.
-define(TOMBSTONE_MS, 3600000).

-spec probes() -> [check_history:kind()].
probes() ->
    [
        {map, Problem}
     || Problem <- [lost_write, lost_lone_write, lost_removal, revived_key, stale_read, value_never_written]
    ].

-spec verdicts(check_history:history()) -> check_history:verdicts().
verdicts(#history{episodes = Episodes, requests = Requests} = History) ->
    Writes = [R || #request{action = Action} = R <- Requests, lists:member(Action, [put, local_put, remove])],
    ByKey = check_history:group(#request.subject, Writes),
    [
        [
            judge_key(proplists:get_value(Key, Entries, removed), OfKey, Episode, History)
         || #episode{views = [{_Host, {ok, #{map := Entries}}} | _]} = Episode <- Episodes,
            {Key, OfKey} <- ByKey
        ],
        [
            judge_read(Read, proplists:get_value(Key, ByKey, []), History)
         || #request{action = get, subject = Key, result = {ok, _}} = Read <- Requests
        ]
    ].

judge_key(Value, AllWrites, #episode{read = Read} = Episode, History) ->
    Writes = [Write || #request{began = Began} = Write <- AllWrites, Began < Read],
    Binding = list_binding(fun(Write) -> check_spread:survives(Write, Episode, History) end, Writes, History),
    case lists:reverse(Binding) of
        [] ->
            IsWritten = Value =:= removed orelse lists:member(Value, lists:map(fun value/1, Writes)),
            verdict({map, value_never_written}, IsWritten, Read, #{found => Value});
        [#request{began = Began} = Last | _] ->
            Details = maps:put(found, Value, check_history:describe(Last)),
            Problem =
                case follows_a_distant_write(Last, Writes, History) of
                    true -> revived_key;
                    false -> name_loss(Last, History)
                end,
            verdict({map, Problem}, is_current(Value, Writes, Binding, History), Began, Details)
    end.

judge_read(
    #request{host = Host, began = Began, ended = Ended, result = {ok, Value}} = Read, AllWrites, History
) ->
    Writes = [Write || Write <- AllWrites, Write#request.began =< Ended],
    case
        list_binding(fun(Write) -> check_spread:has_arrived(Write, Host, Began, History) end, Writes, History)
    of
        [] ->
            [];
        Binding ->
            Details = maps:put(
                last, check_history:describe(lists:last(Binding)), check_history:describe(Read)
            ),
            verdict({map, stale_read}, is_current(Value, Writes, Binding, History), Began, Details)
    end.

list_binding(IsOwed, Writes, History) ->
    [Write || #request{result = ok} = Write <- Writes, IsOwed(to_write(Write, History))].

to_write(#request{action = Action} = Write, #history{plan = Plan} = History) ->
    case {check_history:has(no_persist, History), Action} of
        {true, _} -> check_spread:to_write(Write, never);
        {false, local_put} -> check_spread:to_write(Write, 1);
        {false, _} -> check_spread:to_write(Write, history_plan:copies(Plan))
    end.

is_current(Value, Writes, Binding, History) ->
    Stands = fun(Write) ->
        not lists:any(fun(Later) -> replaces(Later, Write, Writes, History) end, Binding)
    end,
    lists:any(Stands, [Write || Write <- lists:reverse(Writes), value(Write) =:= Value]).

replaces(#request{began = Began, host = Host}, #request{host = Writer} = Earlier, Writes, History) ->
    Began > Earlier#request.ended andalso
        not check_timeline:had([clock], [Host], Began - ?DRIFT_MS, Began, History) andalso
        not check_timeline:had([clock], [Writer], Earlier#request.began - ?DRIFT_MS, Began, History) andalso
        not lists:any(
            fun(Removal) -> is_forgotten(Removal, Earlier, History) end, list_removals(Began, Writes)
        ).

list_removals(Since, Writes) ->
    [Removal || #request{action = remove, began = Began} = Removal <- Writes, Began >= Since].

is_forgotten(#request{host = Remover, began = Began} = Removal, #request{host = Writer} = Earlier, History) ->
    Links = check_spread:list_linked(Remover, Writer, History),
    Partings = [min(To, Began) || {From, To} <- Links, From < Began],
    Limit = lists:max([0 | Partings]) + ?WEEK_MS,
    Limit < History#history.ended andalso is_distant(Removal, Earlier, History) andalso
        not check_spread:has_arrived(to_write(Removal, History), Writer, Limit, History).

follows_a_distant_write(#request{action = remove, began = Began} = Removal, Writes, History) ->
    Values = [Write || #request{ended = Ended} = Write <- Writes, value(Write) =/= removed, Ended < Began],
    lists:any(fun(Earlier) -> is_distant(Removal, Earlier, History) end, Values);
follows_a_distant_write(_Write, _Writes, _History) ->
    false.

%% The remover need not have had the value, nor its writer the tombstone within `tombstone_ttl_ms'.
is_distant(#request{host = Remover, began = Began} = Removal, #request{host = Writer} = Earlier, History) ->
    check_timeline:had([skip], Began, Began + ?TOMBSTONE_MS, History) andalso
        not check_spread:has_arrived(to_write(Earlier, History), Remover, Began, History) andalso
        not check_spread:has_arrived(to_write(Removal, History), Writer, Began + ?TOMBSTONE_MS, History).

value(#request{action = remove}) -> removed;
value(#request{id = Id}) -> Id.

name_loss(#request{action = remove}, _History) ->
    lost_removal;
%% The writer has ended before any other node had to have the write.
name_loss(#request{host = Host, began = Began} = Request, #history{lives = Lives} = History) ->
    #life{to = Exit} = check_timeline:life_at(Host, Began + 1, Lives),
    HasIt = fun(#life{host = Other}) ->
        Other =/= Host andalso check_spread:has_arrived(to_write(Request, History), Other, Exit, History)
    end,
    case Exit < ?FOR_EVER andalso Request#request.action =:= local_put andalso not lists:any(HasIt, Lives) of
        true -> lost_lone_write;
        false -> lost_write
    end.
