%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Keeps the states of entities out of what the processes of a Raft server log.
%%%
%%% On a full disk, the crash reports of `ra' have whole mailboxes of states, and take many seconds to
%%% format. So the parent of those processes gets the cause of a crash, and reports it once. The filter
%%% runs in each process that logs, and passes the events of all others unchanged.
-module(barrel_p2p_raft_log_filter).

%% API
-export([install/1, uninstall/1, take_cause/1, redact/1]).
%% logger
-export([filter/2]).

%% Long enough for a path or the text of an error.
-define(MAX_TEXT_BYTES, 200).
-define(MAX_ITEMS, 20).

%% @doc Filters the events of the caller's descendants.
-spec install(logger:filter_id()) -> ok.
install(Id) ->
    ok = uninstall(Id),
    ok = logger:add_primary_filter(Id, {fun ?MODULE:filter/2, self()}).

%% @doc Removes the filter, if it exists.
-spec uninstall(logger:filter_id()) -> ok.
uninstall(Id) ->
    _ = logger:remove_primary_filter(Id),
    ok.

%% @doc Returns the cause of the first crash, which the caller got as `{barrel_p2p_raft_log_filter, Cause}'.
-spec take_cause(Default :: term()) -> term().
take_cause(Default) ->
    receive
        {?MODULE, Cause} -> Cause
    after 0 -> Default
    end.

%% @doc Shortens a term, and removes encoded keys and states from it.
-spec redact(term()) -> term().
redact(Bytes) when is_binary(Bytes) ->
    case byte_size(Bytes) =< ?MAX_TEXT_BYTES andalso io_lib:printable_list(binary_to_list(Bytes)) of
        true -> Bytes;
        false -> <<"...">>
    end;
redact(List) when is_list(List) ->
    case io_lib:printable_unicode_list(List) of
        true -> List;
        false -> redact_items(List, ?MAX_ITEMS)
    end;
redact(Tuple) when is_tuple(Tuple) ->
    list_to_tuple(redact_items(tuple_to_list(Tuple), ?MAX_ITEMS));
redact(Map) when is_map(Map) ->
    maps:from_list(redact_items(maps:to_list(Map), ?MAX_ITEMS));
redact(Other) ->
    Other.

redact_items([Item | Items], Left) when Left > 0 -> [redact(Item) | redact_items(Items, Left - 1)];
redact_items(_Rest, _Left) -> [].

%% @private
-spec filter(logger:log_event(), Parent :: pid()) -> logger:filter_return().
filter(Event, Parent) ->
    Ancestors = get('$ancestors'),
    case is_list(Ancestors) andalso lists:member(Parent, Ancestors) of
        true -> filter_own(Event, Parent);
        false -> ignore
    end.

filter_own(#{msg := {Format, Arguments}, meta := #{domain := [ra]}} = Event, _Parent) when
    is_list(Arguments)
->
    case is_wanted(Event) of
        true -> Event#{msg := {Format, lists:map(fun redact/1, Arguments)}};
        false -> stop
    end;
filter_own(#{msg := {report, #{label := {proc_lib, crash}, report := [Facts | _]}}}, Parent) ->
    Parent ! {?MODULE, redact(proplists:get_value(error_info, Facts))},
    stop;
filter_own(_OfOtp, _Parent) ->
    stop.

%% Elixir logs all levels by default, and each start of a server would print a hundred lines.
%% `logger:set_application_level(ra, debug)' shows them.
is_wanted(#{level := Level}) when Level =:= debug; Level =:= info ->
    logger:get_module_level(ra) =/= [];
%% `ra' warns of this at each orderly stop.
is_wanted(#{msg := {"~ts: worker exited with ~w", [_Server, shutdown]}}) ->
    false;
is_wanted(_Event) ->
    true.
