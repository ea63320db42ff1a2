%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Which writes to an entity in a map may lose a conflict, and what must then be reported.
%%%
%%% Two writes are <em>rivals</em> if the later one was made without the earlier one, on a node that need
%%% not have had it. A write may lose only to a rival, and not while its state is written by a
%%% majority. With `merge' it may lose only if the key was also deleted in a conflict. A report alone allows no loss.
-module(check_conflicts).

%% API
-export([to_write/3, may_yield/3, is_reported/3, list_rows/3, is_past_listing/3]).

-include("check.hrl").

-type history() :: check_history:history().
-type served() :: {#serving{}, #request{}}.

%% The times of `losses' are whole seconds.
-define(ROUNDING_MS, 1000).

%% @doc A save waits for a second disk only if it reaches one.
-spec to_write(#serving{}, #request{}, history()) -> #write{}.
to_write(#serving{host = Host, returned = Ms}, #request{result = {ok, _}, ended = Ended}, History) ->
    Peers = check_phases:peers(Host, Ms, Ms, History) -- [Host],
    Copies =
        case lists:any(fun(Peer) -> check_spread:is_linked(Host, Peer, Ms, Ended, History) end, Peers) of
            true -> 2;
            false -> 1
        end,
    #write{host = Host, began = Ms, ended = Ended, copies = Copies};
to_write(#serving{host = Host, returned = Ms}, _Unconfirmed, _History) ->
    #write{host = Host, began = Ms, ended = Ms, copies = 0}.

-spec may_yield(served(), OfKey :: [served()], history()) -> boolean().
may_yield(Write, OfKey, History) ->
    case list_rivals(Write, OfKey, History) of
        [] -> false;
        Rivals -> not is_merged(OfKey, History) andalso not prevails(Write, Rivals, OfKey, History)
    end.

list_rivals(Write, OfKey, History) ->
    [Other || Other <- OfKey, Other =/= Write, are_rivals(min(Write, Other), max(Write, Other), History)].

are_rivals({Earlier, #request{id = Id} = Request}, {#serving{host = Host, ms = Ms, ids = Ids}, _}, History) ->
    not lists:member(Id, Ids) andalso
        not check_spread:must_see(to_write(Earlier, Request, History), Host, Ms, History).

is_merged(OfKey, History) ->
    IsContested = fun(Order) -> list_rivals(Order, OfKey, History) =/= [] end,
    check_history:has(merge, History) andalso
        not lists:any(IsContested, [Order || {_, #request{action = order}} = Order <- OfKey]).

%% The last write of each state decides for all of it. Of two majorities, the later one has taken the key
%% over last. After a force, two exist at once, and either may lose.
prevails(Write, Rivals, OfKey, History) ->
    IsOutvoted = fun({#serving{host = Host, ms = Ms}, _} = Heir) ->
        not check_phases:holds(fun(#side{voters = Voters}) -> Voters =:= certain end, Host, Ms, Ms, History) andalso
            list_rivals(Heir, Rivals, History) =/= []
    end,
    IsAfterForce = fun({#serving{ms = Ms}, _}) -> check_timeline:had([rivals], Ms, Ms, History) end,
    Later = [Rival || Rival <- Rivals, Rival > Write],
    has_majority(Write, History) andalso
        not lists:any(IsAfterForce, [Write | Later]) andalso
        not lists:any(fun(Rival) -> has_majority(Rival, History) end, Later) andalso
        not lists:any(IsOutvoted, [Heir || Heir <- OfKey -- Rivals, Heir > Write]).

has_majority({#serving{host = Host, ms = Ms}, Request}, History) ->
    Until =
        case Request of
            #request{result = {ok, _}, ended = Ended} -> Ended;
            #request{} -> Ms
        end,
    check_duty:is_owed(voters, Host, in_failover, Ms, Until + ?SPREAD_MS, History).

%% @doc Whether `losses' has a lost update itself, or the key of an order that was undone. If more than
%% its week has passed since a log entry has identified the key, that entry is enough.
-spec is_reported(#request{}, #episode{}, history()) -> boolean().
is_reported(#request{subject = List} = Request, Episode, History) ->
    lists:any(fun(Row) -> is_row_of(Request, Row, History) end, list_rows(List, Episode, History)) orelse
        is_past_listing(Request, Episode, History).

%% @doc Returns the states of a key that `losses' has listed up to the end of an episode. Equal states
%% occur as often as one listing has had them.
-spec list_rows(shop_lists:name(), #episode{}, history()) -> [{Ms :: integer(), [shop:id()] | integer()}].
list_rows(Name, #episode{to = To}, #history{entries = Entries}) ->
    Listings = [
        [{Time - history_world:epoch_ms(), State} || {Of, Time, State} <- Listed, Of =:= Name]
     || {Ms, _, {saw, losses, _, {ok, Listed}}} <- Entries, Ms =< To
    ],
    lists:foldl(fun(Rows, Known) -> Known ++ (Rows -- Known) end, [], Listings).

%% @doc Whether the log has identified the key of a request so long ago that `losses' may have dropped it.
-spec is_past_listing(#request{}, #episode{}, history()) -> boolean().
is_past_listing(#request{subject = {Kind, Key}, began = Began}, #episode{to = To}, History) ->
    %% the previous release logs the key itself
    Named = io_lib:format("\\Q{~s,~b}\\E|key_id: ~s", [Kind, Key, barrel_p2p_redact:id({Kind, Key})]),
    Pattern = ["a state of an entity is lost.*(", Named, ")"],
    check_history:is_logged(Pattern, Began, To - ?WEEK_MS, History).

is_row_of(#request{action = order, began = Began}, {Ms, _Ids}, History) ->
    Ms + ?ROUNDING_MS >= Began orelse check_timeline:had([clock], Began, ?FOR_EVER, History);
is_row_of(#request{id = Id}, {_Ms, Ids}, _History) ->
    lists:member(Id, Ids).
