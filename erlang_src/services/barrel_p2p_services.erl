%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The ETS tables of services.
%%%
%%% The gossip node holds the authoritative registry, as one log per node. These tables are a copy that any
%%% process can read. Only `barrel_p2p_gossip' writes them.
%%%
%%% The main table has one row per name, `{Name, Pids, Metas}', with at most one process per node and the
%%% local process first. Finding a process is one lookup that copies no metadata. A change is one insert,
%%% so it is atomic for readers. An entry belongs to the node of its process.
%%%
%%% Other tables hold the hidden entries ({@link barrel_p2p_hidden}), count the refused ones, and list the
%%% <em>stale</em> ones, which the gossip node has not yet confirmed after a reset ({@link mark_stale/1}).
%%% Stale entries stay visible until `services_complete'.
%%%
%%% Names in rows and changes are in normal form ({@link barrel_p2p_canonical}), so a name is found whichever
%%% encoding another node uses.
%%%
%%% When a registered process exits, its node replaces the entry with an <em>exit note</em> for a while, so
%%% that other nodes can distinguish an exit from an unregistration.
%%%
%%% The entry of a `via' name has its registration time in the metadata, under a reserved key. Nodes of earlier
%%% versions refuse any other form of a value than `{Pid, Meta}'. The rows keep the key, and {@link entries/1} omits it.
-module(barrel_p2p_services).

%% Reading
-export([pids/1, entries/1, holders/1, names/0, some_names/1, shared_names/0, own/0, stats/0]).
%% Writing
-export([apply_event/1, mark_stale/1, insert_own/3, remove_own/1, retry_hidden/0]).
%% Encoding
-export([entry/2, exit_note/1, mark_via/2, is_marked_via/1]).
%% Internal
-export([create_tables/0]).

-export_type([change/0, name/0]).

-type name() :: term().
-type change() ::
    {service_registered, name(), node()}
    | {service_unregistered, name(), node()}
    | {service_updated, name(), node()}
    | {service_down, name(), node(), Reason :: term()}.

%% {Name, [pid()], [map()]}
-define(SERVICES, barrel_p2p_services).
%% The id is {Node, Key}, and the terms are [Key, Value].
-define(HIDDEN, barrel_p2p_services_hidden).
%% {Node, Count}
-define(REFUSED, barrel_p2p_services_refused).
%% {{Node, Name}}
-define(STALE, barrel_p2p_services_stale).
%% The first element of an exit note. A registration has a pid there.
-define(EXIT_NOTE_TAG, down).
%% The reserved key of the metadata. It is a binary, so it needs no atom on a node that does not know it.
-define(VIA_KEY, <<"$barrel_p2p_via">>).

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Returns the processes with this name, the local one first.
-spec pids(name()) -> [pid()].
pids(Name) ->
    find(fun find_pids/1, [], Name).

find_pids(Name) ->
    %% badarg: no such name, or the application is not running
    try
        ets:lookup_element(?SERVICES, Name, 2)
    catch
        error:badarg -> []
    end.

%% Few names differ from their normal form, so that lookup comes second.
find(Find, None, Name) ->
    case Find(Name) of
        None ->
            case barrel_p2p_canonical:normalize(Name) of
                Name -> None;
                Normal -> Find(Normal)
            end;
        Found ->
            Found
    end.

%% @doc Like {@link pids/1}, with the metadata of each process.
-spec entries(name()) -> [{pid(), map()}].
entries(Name) ->
    {Pids, Metas} = find(fun row/1, {[], []}, Name),
    lists:zip(Pids, [maps:remove(?VIA_KEY, Meta) || Meta <- Metas]).

%% @doc Returns the processes that have this name as a `via' name, with their registration times.
-spec holders(name()) -> [barrel_p2p_conflict_rule:holder()].
holders(Name) ->
    {Pids, Metas} = find(fun row/1, {[], []}, Name),
    [{Time, Pid} || {Pid, #{?VIA_KEY := Time}} <- lists:zip(Pids, Metas), barrel_p2p_conflict_rule:is_time(Time)].

%% @doc Returns all names, sorted.
-spec names() -> [name()].
names() ->
    %% not usort: 1 and 1.0 are two names
    lists:sort(select([{{'$1', '_', '_'}, [], ['$1']}])).

%% @doc Returns at most `Limit' names, in no order.
-spec some_names(Limit :: pos_integer()) -> [name()].
some_names(Limit) ->
    barrel_p2p_ets:select(?SERVICES, [{{'$1', '_', '_'}, [], ['$1']}], Limit).

%% @doc Returns the names that several nodes have, in no order.
-spec shared_names() -> [name()].
shared_names() ->
    select([{{'$1', '$2', '_'}, [{'>', {length, '$2'}, 1}], ['$1']}]).

%% @doc Returns the services of this node, with the metadata as it is published.
-spec own() -> [{name(), pid(), map()}].
own() ->
    Rows = select([{{'_', '$1', '_'}, [{'=:=', {node, {hd, '$1'}}, node()}], ['$_']}]),
    [{Name, Pid, Meta} || {Name, [Pid | _], [Meta | _]} <- Rows].

%% @doc Returns the number of names, of hidden entries and of refused entries.
-spec stats() -> #{names | hidden | refused => non_neg_integer()}.
stats() ->
    Refused = barrel_p2p_ets:select(?REFUSED, [{{'_', '$1'}, [], ['$1']}]),
    #{names => barrel_p2p_ets:size(?SERVICES), hidden => barrel_p2p_hidden:count(?HIDDEN), refused => lists:sum(Refused)}.

select(Spec) ->
    barrel_p2p_ets:select(?SERVICES, Spec).

row(Name) ->
    case select_row(Name) of
        [{_, Pids, Metas}] -> {Pids, Metas};
        [] -> {[], []}
    end.

select_row(Name) ->
    case ets:whereis(?SERVICES) of
        undefined -> [];
        Table -> ets:lookup(Table, Name)
    end.

%%%===================================================================
%%% Writing
%%%===================================================================

%% @doc Applies a service event of the gossip node and returns the changes for subscribers.
-spec apply_event(barrel_p2p_nif:gossip_event()) -> [change()].
apply_event({service_up, NodeName, Key, Value}) ->
    service_up(node_of(NodeName), Key, Value);
apply_event({service_down, <<>>, Key, Value, Why}) ->
    %% the gossip node has already forgotten the node's name, so take it from the pid
    case barrel_p2p_term:decode(Value) of
        {ok, {Pid, _}} when is_pid(Pid) -> service_down(node(Pid), Key, Why);
        _ -> delete_hidden('_', Key, [])
    end;
apply_event({service_down, NodeName, Key, _Value, Why}) ->
    Node = node_of(NodeName),
    %% a draining node withdraws its services from other nodes only
    case Node =:= node() andalso barrel_p2p_drain_flag:is_set() of
        true -> [];
        false -> service_down(Node, Key, Why)
    end;
apply_event(services_reset) ->
    mark_stale(all),
    [];
apply_event(services_complete) ->
    Stale = ets:tab2list(?STALE),
    true = ets:delete_all_objects(?STALE),
    lists:append([remove(Name, Node, {service_down, Name, Node, noconnection}) || {{Node, Name}} <- Stale]).

%% @doc Marks entries as stale. Those that are not reported again before `services_complete' are then
%% removed. `others' excludes the services of this node.
-spec mark_stale(all | others) -> ok.
mark_stale(Which) ->
    ok = barrel_p2p_hidden:remove_matching(?HIDDEN, '_'),
    true = ets:delete_all_objects(?REFUSED),
    true = ets:delete_all_objects(?STALE),
    %% the gossip node cannot confirm local services while they are withdrawn
    Own = Which =:= all andalso not barrel_p2p_drain_flag:is_set(),
    Mark = fun({Name, Pids, _}, ok) ->
        Nodes = [node(Pid) || Pid <- Pids, Own orelse node(Pid) =/= node()],
        true = ets:insert(?STALE, [{{Node, Name}} || Node <- Nodes]),
        ok
    end,
    ets:foldl(Mark, ok, ?SERVICES).

%% @doc Adds a local service that is not in the gossip node.
-spec insert_own(name(), pid(), map()) -> [change()].
insert_own(Name, Pid, Meta) ->
    put(Name, node(), Pid, Meta).

%% @doc Removes a local service for which the gossip node sends no event.
-spec remove_own(change()) -> [change()].
remove_own(Change) ->
    remove(element(2, Change), node(), Change).

%% @doc Makes the hidden entries visible that now fit the atom budget.
-spec retry_hidden() -> [change()].
retry_hidden() ->
    lists:append([service_up(Node, Key, Value) || {{Node, _}, [Key, Value]} <- barrel_p2p_hidden:affordable(?HIDDEN)]).

service_up(Node, Key, Value) ->
    case decode_entry(Node, Key, Value) of
        {entry, Name, Pid, Meta} ->
            true = ets:delete(?STALE, {Node, Name}),
            delete_hidden(Node, Key, put(Name, Node, Pid, Meta));
        {exit_note, Name, Reason} ->
            true = ets:delete(?STALE, {Node, Name}),
            delete_hidden(Node, Key, remove(Name, Node, {service_down, Name, Node, Reason}));
        hidden ->
            ok = barrel_p2p_hidden:add(?HIDDEN, {Node, Key}, [Key, Value]),
            remove_unreadable(Node, Key);
        refused ->
            count_refused(Node),
            delete_hidden(Node, Key, remove_unreadable(Node, Key))
    end.

service_down(Node, Key, Why) ->
    Changes =
        case barrel_p2p_canonical:decode(Key) of
            {ok, Name, _} ->
                true = ets:delete(?STALE, {Node, Name}),
                remove(Name, Node, down_change(Name, Node, Why));
            %% the entry was never visible
            {error, _} -> []
        end,
    delete_hidden(Node, Key, Changes).

down_change(Name, Node, removed) -> {service_unregistered, Name, Node};
down_change(Name, Node, unreachable) -> {service_down, Name, Node, noconnection};
down_change(Name, Node, forgotten) -> {service_down, Name, Node, noconnection};
down_change(Name, Node, Why) -> {service_down, Name, Node, Why}.

%% The new value of an entry cannot be decoded, so its old value is removed.
remove_unreadable(Node, Key) ->
    case barrel_p2p_canonical:decode(Key) of
        {ok, Name, _} ->
            true = ets:delete(?STALE, {Node, Name}),
            remove(Name, Node, {service_down, Name, Node, hidden});
        {error, _} ->
            []
    end.

delete_hidden('_', Key, Changes) ->
    ok = barrel_p2p_hidden:remove_matching(?HIDDEN, {'_', Key}),
    Changes;
delete_hidden(Node, Key, Changes) ->
    ok = barrel_p2p_hidden:remove(?HIDDEN, {Node, Key}),
    Changes.

%% A node can register only its own processes.
decode_entry(Node, Key, Value) ->
    case {barrel_p2p_canonical:decode(Key), barrel_p2p_term:decode(Value)} of
        {{ok, Name, _}, {ok, {Pid, Meta}}} when is_pid(Pid), is_map(Meta), node(Pid) =:= Node ->
            {entry, Name, Pid, Meta};
        {{ok, Name, _}, {ok, {?EXIT_NOTE_TAG, Reason}}} when is_atom(Reason) ->
            {exit_note, Name, Reason};
        {{error, too_many_atoms}, _} ->
            hidden;
        {_, {error, too_many_atoms}} ->
            hidden;
        _ ->
            refused
    end.

count_refused(Node) ->
    case ets:update_counter(?REFUSED, Node, 1, {Node, 0}) of
        1 ->
            barrel_p2p_log:report(error, "a service of another node is refused", #{
                node => Node,
                reason => <<"the process does not belong to that node, or the entry cannot be read; further ones are counted">>
            });
        _ ->
            ok
    end.

put(Name, Node, Pid, Meta) ->
    {Pids, Metas} = row(Name),
    {Old, Others, OtherMetas} = take_entry(Node, Pids, Metas),
    case Old of
        {Pid, Meta} ->
            [];
        _ ->
            true = ets:insert(?SERVICES, insert(Name, Pid, Meta, Others, OtherMetas)),
            put_changes(Old, Name, Node, Pid)
    end.

put_changes(none, Name, Node, _Pid) ->
    [{service_registered, Name, Node}];
put_changes({Pid, _}, Name, Node, Pid) ->
    [{service_updated, Name, Node}];
%% the exit of the old process and the new registration arrived as one update
put_changes({_Other, _}, Name, Node, _Pid) ->
    [{service_down, Name, Node, replaced}, {service_registered, Name, Node}].

%% The local process stays first.
insert(Name, Pid, Meta, [Own | Others], [OwnMeta | Metas]) when node(Own) =:= node(), node(Pid) =/= node() ->
    {Name, [Own, Pid | Others], [OwnMeta, Meta | Metas]};
insert(Name, Pid, Meta, Others, Metas) ->
    {Name, [Pid | Others], [Meta | Metas]}.

remove(Name, Node, Change) ->
    {Pids, Metas} = row(Name),
    case take_entry(Node, Pids, Metas) of
        {none, _, _} ->
            [];
        {_, [], []} ->
            true = ets:delete(?SERVICES, Name),
            [Change];
        {_, Others, OtherMetas} ->
            true = ets:insert(?SERVICES, {Name, Others, OtherMetas}),
            [Change]
    end.

%% Splits a row into the entry of `Node' and the others.
take_entry(_Node, [], []) ->
    {none, [], []};
take_entry(Node, [Pid | Pids], [Meta | Metas]) when node(Pid) =:= Node ->
    {{Pid, Meta}, Pids, Metas};
take_entry(Node, [Pid | Pids], [Meta | Metas]) ->
    {Old, Others, OtherMetas} = take_entry(Node, Pids, Metas),
    {Old, [Pid | Others], [Meta | OtherMetas]}.

%% Safe for the atom table: members are authenticated and limited by `max_members'.
node_of(Name) ->
    binary_to_atom(Name, utf8).

%%%===================================================================
%%% Encoding
%%%===================================================================

%% @doc Encodes the value of a registration.
-spec entry(pid(), map()) -> binary().
entry(Pid, Meta) ->
    barrel_p2p_term:encode({Pid, Meta}).

%% @doc Returns the metadata to publish for a `via' name that was registered at `Time'.
-spec mark_via(map(), barrel_p2p_conflict_rule:time()) -> map().
mark_via(Meta, Time) ->
    Meta#{?VIA_KEY => Time}.

%% @doc Whether the metadata has the key that {@link mark_via/2} adds.
-spec is_marked_via(map()) -> boolean().
is_marked_via(Meta) ->
    is_map_key(?VIA_KEY, Meta).

%% @doc Encodes an exit note. To create no atom on other nodes, any reason other than the standard ones
%% becomes `died'.
-spec exit_note(Reason :: term()) -> binary().
exit_note({shutdown, _}) ->
    exit_note(shutdown);
exit_note(Reason) when Reason =:= normal; Reason =:= shutdown; Reason =:= killed; Reason =:= noproc ->
    barrel_p2p_term:encode({?EXIT_NOTE_TAG, Reason});
exit_note(_) ->
    barrel_p2p_term:encode({?EXIT_NOTE_TAG, died}).

%% @private The supervisor calls this and owns the tables, so reads keep working while the writer restarts.
-spec create_tables() -> ok.
create_tables() ->
    _ = [
        ets:new(Table, [named_table, public, {read_concurrency, true}])
     || Table <- [?SERVICES, ?REFUSED, ?STALE], ets:whereis(Table) =:= undefined
    ],
    _ = ets:whereis(?HIDDEN) =:= undefined andalso barrel_p2p_hidden:new(?HIDDEN),
    ok.
