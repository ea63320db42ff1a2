%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A pure model of the services and map entries that the cluster of the soak must have.
%%%
%%% A service exists while its process and its node live. A key of a map has one writer at a time, so its
%%% value is the last acknowledged write. In three cases a key has several *possible* values until the
%%% next acknowledged write:
%%%
%%% - a writer died before it replied;
%%% - a node removed a key whose value it may not have received: a removal covers only what its node has;
%%% - a node was killed before a write that it had acknowledged reached another node, and the map was
%%%   kept only in memory.
-module(barrel_p2p_soak_model).

%% API
-export([new/0]).
-export([registered/4, unregistered/3, is_registered/3, ended/2, services/1]).
-export([wrote/4, perhaps/4, lost/3, judge/3, certain/2]).

-export_type([model/0]).

-record(model, {
    services = #{} :: #{{node(), Name :: term()} => Meta :: map()},
    values = #{} :: #{{Map :: atom(), Key :: term()} => [possible(), ...]}
}).
-opaque model() :: #model{}.
-type possible() :: none | {value, term()}.

-spec new() -> model().
new() ->
    #model{}.

%%%===================================================================
%%% Services
%%%===================================================================

%% @doc Records a registration or an update of its metadata.
-spec registered(node(), Name :: term(), Meta :: map(), model()) -> model().
registered(Node, Name, Meta, #model{services = Services} = Model) ->
    Model#model{services = Services#{{Node, Name} => Meta}}.

-spec unregistered(node(), Name :: term(), model()) -> model().
unregistered(Node, Name, #model{services = Services} = Model) ->
    Model#model{services = maps:remove({Node, Name}, Services)}.

-spec is_registered(node(), Name :: term(), model()) -> boolean().
is_registered(Node, Name, #model{services = Services}) ->
    is_map_key({Node, Name}, Services).

%% @doc The VM of a node has ended.
-spec ended(node(), model()) -> model().
ended(Node, #model{services = Services} = Model) ->
    Model#model{services = maps:filter(fun({At, _}, _) -> At =/= Node end, Services)}.

%% @doc The services that every node must see, sorted.
-spec services(model()) -> [{Name :: term(), node(), Meta :: map()}].
services(#model{services = Services}) ->
    lists:sort([{Name, Node, Meta} || {{Node, Name}, Meta} <- maps:to_list(Services)]).

%%%===================================================================
%%% Maps
%%%===================================================================

%% @doc A write was acknowledged.
-spec wrote(Map :: atom(), Key :: term(), possible(), model()) -> model().
wrote(Map, Key, Value, #model{values = Values} = Model) ->
    Model#model{values = Values#{{Map, Key} => [Value]}}.

%% @doc The writer died before it answered, or may have had nothing to remove.
-spec perhaps(Map :: atom(), Key :: term(), possible(), model()) -> model().
perhaps(Map, Key, Value, #model{values = Values} = Model) ->
    Possible = maps:get({Map, Key}, Values, [none]),
    Model#model{values = Values#{{Map, Key} => lists:usort([Value | Possible])}}.

%% @doc Records that a replica was lost. `Views' are the entries of the remaining replicas.
-spec lost(Map :: atom(), [#{Key :: term() => Value :: term()}], model()) -> model().
lost(Map, Views, #model{values = Values} = Model) ->
    Weaken = fun
        ({Of, Key}, Possible) when Of =:= Map ->
            Seen = lists:usort([seen(Key, View) || View <- Views]),
            case Possible of
                [{value, _} = Value] ->
                    case lists:member(Value, Seen) of
                        true -> Possible;
                        false -> lists:usort([Value | Seen])
                    end;
                _ ->
                    %% Some replicas may have a removal that others lack, and
                    %% their entries do not show which of them.
                    lists:usort(Possible ++ Seen)
            end;
        (_, Possible) ->
            Possible
    end,
    Model#model{values = maps:map(Weaken, Values)}.

%% @doc The entries of one node that the model does not allow: the key, its possible values and its actual value.
-spec judge(Map :: atom(), #{Key :: term() => Value :: term()}, model()) -> [{Key :: term(), [possible()], possible()}].
judge(Map, View, #model{values = Values}) ->
    Written = [
        {Key, Possible, seen(Key, View)}
     || {{Of, Key}, Possible} <- lists:sort(maps:to_list(Values)), Of =:= Map, not lists:member(seen(Key, View), Possible)
    ],
    Unknown = [{Key, [none], {value, Value}} || {Key, Value} <- lists:sort(maps:to_list(View)), not is_map_key({Map, Key}, Values)],
    Written ++ Unknown.

%% @doc The number of keys of a map that have one possible value, and the number of all keys.
-spec certain(Map :: atom(), model()) -> {non_neg_integer(), non_neg_integer()}.
certain(Map, #model{values = Values}) ->
    Of = [Possible || {{M, _}, Possible} <- maps:to_list(Values), M =:= Map],
    {length([one || [_] <- Of]), length(Of)}.

seen(Key, View) ->
    case View of
        #{Key := Value} -> {value, Value};
        _ -> none
    end.
