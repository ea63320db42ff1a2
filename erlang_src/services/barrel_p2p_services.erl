%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The ETS tables of services.
%%%
%%% The gossip node holds the registry, as one log per node. These tables are a copy that any process can read.
%%%
%%% The main table has one row per name, `{Name, OwnPids, OwnMetas, Pids, Metas}', with at most one process per
%%% node. `barrel_p2p_registry' writes the two columns of this node, and `barrel_p2p_gossip' those of the others.
%%% Each changes only its own columns, atomically, so neither waits for the other. Finding a process copies no metadata.
%%% An entry belongs to the node of its process.
%%%
%%% Other tables hold the hidden entries ({@link barrel_p2p_hidden}), count the refused ones, and list the
%%% <em>stale</em> ones, which the gossip node has not yet confirmed after a reset.
%%% Stale entries stay visible until `services_complete'.
%%%
%%% Names in rows and changes are in normal form ({@link barrel_p2p_canonical}), so a name is found whichever
%%% encoding another node uses.
%%%
%%% When a registered process exits, its node replaces the entry with an <em>exit note</em> for a while, so
%%% that other nodes can distinguish an exit from an unregistration.
%%%
%%% The entry of a `via' name has its registration time in the metadata, under a reserved key. The rows
%%% keep the key, and {@link entries/1} omits it. That time is the <em>stamp</em> of the registration, which
%%% orders it among the announcements of its node. Another service has a stamp only if
%%% {@link barrel_p2p_service_announcer} needs one. That is stored as a negative number, which is no registration time.
-module(barrel_p2p_services).

%% Reading
-export([pids/1, preferred_pids/1, entries/1, holders/1, names/0, some_names/1, shared_names/0, own/0, own_pids/1, stats/0]).
-export([own_holder/1, contested_holder/1, has_row/1, find_stamp/2, find_value/2, last_ended_stamp/1]).
%% Writing
-export([apply_event/1, insert_own/3, remove_own/1, retry_hidden/0, forget_node/1]).
%% Encoding
-export([entry/2, exit_note/1, mark_via/2, mark_service/2, keep_mark/2, is_marked_via/1, stamp/1]).
%% Internal
-export([create_tables/0]).

-export_type([change/0, name/0, stamp/0]).

-type name() :: term().
%% Microseconds since 1970.
-type stamp() :: non_neg_integer().
-type change() ::
    {service_registered, name(), node()}
    | {service_unregistered, name(), node()}
    | {service_updated, name(), node()}
    | {service_down, name(), node(), Reason :: term()}.

-define(SERVICES, barrel_p2p_services).
%% The positions of the pids of this node and of the others. Their metadata follows each.
-define(OWN, 2).
-define(OTHERS, 4).
%% A row is empty for a moment before it is deleted.
-define(NAMES, [{{'$1', '$2', '_', '$3', '_'}, [{'=/=', {{'$2', '$3'}}, {{[], []}}}], ['$1']}]).
%% The id is {Node, Key}, and the terms are [Key, Value].
-define(HIDDEN, barrel_p2p_services_hidden).
%% {Node, Count}
-define(REFUSED, barrel_p2p_services_refused).
%% {{Node, Name}}
-define(STALE, barrel_p2p_services_stale).
%% {Node, Stamp, Since}: the highest stamp among the ended registrations of a node, and its monotonic millisecond
-define(ENDED, barrel_p2p_services_ended).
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
        ets:lookup_element(?SERVICES, Name, ?OWN) ++ ets:lookup_element(?SERVICES, Name, ?OTHERS)
    catch
        error:badarg -> []
    end.

%% @doc Returns the local process with this name if it is alive, and else those of the other nodes.
-spec preferred_pids(name()) -> [pid()].
preferred_pids(Name) ->
    find(fun find_preferred_pids/1, [], Name).

find_preferred_pids(Name) ->
    try
        case lists:filter(fun is_process_alive/1, ets:lookup_element(?SERVICES, Name, ?OWN)) of
            [] -> ets:lookup_element(?SERVICES, Name, ?OTHERS);
            Own -> Own
        end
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

%% @doc Returns the local one of the {@link holders/1} of a name in normal form.
-spec own_holder(name()) -> {ok, barrel_p2p_conflict_rule:holder()} | error.
own_holder(Name) ->
    case ets:lookup(?SERVICES, Name) of
        [{_, [Pid], [#{?VIA_KEY := Time}], _, _}] when Time >= 0 -> {ok, {Time, Pid}};
        _ -> error
    end.

%% @doc Like {@link own_holder/1}, but only if another node has the name too.
-spec contested_holder(name()) -> {ok, barrel_p2p_conflict_rule:holder()} | error.
contested_holder(Name) ->
    %% badarg: no such name
    try ets:lookup_element(?SERVICES, Name, ?OWN) =/= [] andalso ets:lookup_element(?SERVICES, Name, ?OTHERS) of
        [_Other | _] -> own_holder(Name);
        _ -> error
    catch
        error:badarg -> error
    end.

%% @doc Whether a name in normal form may have processes.
-spec has_row(name()) -> boolean().
has_row(Name) ->
    barrel_p2p_ets:member(?SERVICES, Name).

%% @doc Returns the stamp of a node's registration of a name in normal form.
-spec find_stamp(name(), node()) -> {ok, stamp()} | error.
find_stamp(Name, Node) ->
    case find_entry(Name, Node) of
        {_Pid, Meta} -> stamp(Meta);
        none -> error
    end.

%% @doc Returns that registration as {@link entry/2} encodes it.
-spec find_value(name(), node()) -> binary() | none.
find_value(Name, Node) ->
    case find_entry(Name, Node) of
        {Pid, Meta} -> entry(Pid, Meta);
        none -> none
    end.

find_entry(Name, Node) ->
    {Pids, Metas} = row(Name),
    {Entry, _, _} = split_entries(Node, Pids, Metas),
    Entry.

%% @doc Returns the highest stamp among the registrations of another node that have ended here, or 0. It
%% expires like an announcement, because the clock of that node may have been set back.
-spec last_ended_stamp(node()) -> stamp().
last_ended_stamp(Node) ->
    case ets:lookup(?ENDED, Node) of
        [{_, Stamp, Since}] -> unless_expired(Stamp, Since);
        [] -> 0
    end.

unless_expired(Stamp, Since) ->
    case barrel_p2p_announcer:is_expired(barrel_p2p_time:now_ms(), Since) of
        true -> 0;
        false -> Stamp
    end.

%% @doc Returns all names, sorted.
-spec names() -> [name()].
names() ->
    %% not usort: 1 and 1.0 are two names
    lists:sort(select(?NAMES)).

%% @doc Returns at most `Limit' names, in no order.
-spec some_names(Limit :: pos_integer()) -> [name()].
some_names(Limit) ->
    barrel_p2p_ets:select(?SERVICES, ?NAMES, Limit).

%% @doc Returns the names that several nodes have, in no order.
-spec shared_names() -> [name()].
shared_names() ->
    select([{{'$1', '$2', '_', '$3', '_'}, [{'>', {'+', {length, '$2'}, {length, '$3'}}, 1}], ['$1']}]).

%% @doc Returns the services of this node, with the metadata as it is published.
-spec own() -> [{name(), pid(), map()}].
own() ->
    select([{{'$1', ['$2'], ['$3'], '_', '_'}, [], [{{'$1', '$2', '$3'}}]}]).

%% @doc Returns the local process of a name in normal form, if there is one.
-spec own_pids(name()) -> [pid()].
own_pids(Name) ->
    [Pid || {_, [Pid], _, _, _} <- barrel_p2p_ets:lookup(?SERVICES, Name)].

%% @doc Returns the number of names, of hidden entries and of refused entries.
-spec stats() -> #{names | hidden | refused => non_neg_integer()}.
stats() ->
    Refused = barrel_p2p_ets:select(?REFUSED, [{{'_', '$1'}, [], ['$1']}]),
    #{names => barrel_p2p_ets:size(?SERVICES), hidden => barrel_p2p_hidden:count(?HIDDEN), refused => lists:sum(Refused)}.

select(Spec) ->
    barrel_p2p_ets:select(?SERVICES, Spec).

row(Name) ->
    case barrel_p2p_ets:lookup(?SERVICES, Name) of
        [{_, OwnPids, OwnMetas, Pids, Metas}] -> {OwnPids ++ Pids, OwnMetas ++ Metas};
        [] -> {[], []}
    end.

%%%===================================================================
%%% Writing
%%%===================================================================

%% @doc Applies a service event of the gossip node and returns the changes for subscribers.
-spec apply_event(barrel_p2p_nif:gossip_event()) -> [change()].
apply_event({service_up, NodeName, Key, Value}) ->
    case node_of(NodeName) of
        %% written under an earlier key of this node
        Node when Node =:= node() -> [];
        Node -> service_up(Node, Key, Value)
    end;
apply_event({service_down, <<>>, Key, Value, Why}) ->
    %% the gossip node has already forgotten the node's name, so take it from the pid
    case barrel_p2p_term:decode(Value) of
        {ok, {Pid, _}} when is_pid(Pid) -> service_down(node(Pid), Key, Why);
        _ -> delete_hidden('_', Key, [])
    end;
apply_event({service_down, NodeName, Key, _Value, Why}) ->
    service_down(node_of(NodeName), Key, Why);
apply_event(services_reset) ->
    ok = mark_stale(),
    [];
apply_event(services_complete) ->
    Stale = ets:tab2list(?STALE),
    true = ets:delete_all_objects(?STALE),
    lists:append([remove(Name, Node, {service_down, Name, Node, noconnection}) || {{Node, Name}} <- Stale]).

%% Marks the entries of other nodes as stale. Those that are not reported again before `services_complete' are
%% then removed.
mark_stale() ->
    ok = barrel_p2p_hidden:remove_matching(?HIDDEN, '_'),
    true = ets:delete_all_objects(?REFUSED),
    true = ets:delete_all_objects(?STALE),
    Mark = fun({Name, _, _, Pids, _}, ok) ->
        true = ets:insert(?STALE, [{{node(Pid), Name}} || Pid <- Pids]),
        ok
    end,
    ets:foldl(Mark, ok, ?SERVICES).

%% @doc Adds or changes a local service.
-spec insert_own(name(), pid(), map()) -> [change()].
insert_own(Name, Pid, Meta) ->
    put(?OWN, Name, node(), Pid, Meta).

%% @doc Removes a local service.
-spec remove_own(name()) -> ok.
remove_own(Name) ->
    store(?OWN, Name, [], []).

%% @doc Forgets the stamp of a former member.
-spec forget_node(node()) -> ok.
forget_node(Node) ->
    true = ets:delete(?ENDED, Node),
    ok.

%% @doc Makes the hidden entries visible that now fit the atom budget.
-spec retry_hidden() -> [change()].
retry_hidden() ->
    lists:append([service_up(Node, Key, Value) || {{Node, _}, [Key, Value]} <- barrel_p2p_hidden:affordable(?HIDDEN)]).

service_up(Node, Key, Value) ->
    case decode_entry(Node, Key, Value) of
        {entry, Name, Pid, Meta} ->
            true = ets:delete(?STALE, {Node, Name}),
            delete_hidden(Node, Key, put(?OTHERS, Name, Node, Pid, Meta));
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
        case decode_key(Key) of
            {ok, Name} ->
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
    case decode_key(Key) of
        {ok, Name} ->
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
    case {decode_key(Key), barrel_p2p_term:decode(Value)} of
        {{ok, Name}, {ok, {Pid, Meta}}} when is_pid(Pid), is_map(Meta), node(Pid) =:= Node ->
            {entry, Name, Pid, Meta};
        {{ok, Name}, {ok, {?EXIT_NOTE_TAG, Reason}}} when is_atom(Reason) ->
            {exit_note, Name, Reason};
        {{error, too_many_atoms}, _} ->
            hidden;
        {_, {error, too_many_atoms}} ->
            hidden;
        _ ->
            refused
    end.

decode_key(Key) ->
    case barrel_p2p_term:decode(Key) of
        {ok, Name} -> {ok, barrel_p2p_canonical:normalize(Name)};
        Error -> Error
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

put(Side, Name, Node, Pid, Meta) ->
    case ets:insert_new(?SERVICES, new_row(Side, Name, [Pid], [Meta])) orelse take_entry(Side, Name, Node) of
        true ->
            put_changes(none, Name, Node, Pid);
        {{Pid, Meta}, _, _} ->
            [];
        {Old, Others, OtherMetas} ->
            ok = store(Side, Name, [Pid | Others], [Meta | OtherMetas]),
            ok = note_replaced(Side, Node, Old, Meta),
            put_changes(Old, Name, Node, Pid)
    end.

note_replaced(?OTHERS, Node, {_Pid, OldMeta}, Meta) ->
    case stamp(OldMeta) =:= stamp(Meta) of
        true -> ok;
        false -> note_ended(Node, OldMeta)
    end;
note_replaced(_Side, _Node, _Old, _Meta) ->
    ok.

note_ended(Node, Meta) ->
    case stamp(Meta) of
        {ok, Stamp} -> raise_ended(Node, Stamp, last_ended_stamp(Node));
        error -> ok
    end.

raise_ended(Node, Stamp, Last) when Stamp > Last ->
    true = ets:insert(?ENDED, {Node, Stamp, barrel_p2p_time:now_ms()}),
    ok;
raise_ended(_Node, _Stamp, _Last) ->
    ok.

put_changes(none, Name, Node, _Pid) ->
    [{service_registered, Name, Node}];
put_changes({Pid, _}, Name, Node, Pid) ->
    [{service_updated, Name, Node}];
%% the exit of the old process and the new registration arrived as one update
put_changes({_Other, _}, Name, Node, _Pid) ->
    [{service_down, Name, Node, replaced}, {service_registered, Name, Node}].

remove(Name, Node, Change) ->
    case take_entry(?OTHERS, Name, Node) of
        {none, _, _} ->
            [];
        {{_Pid, Meta}, Others, OtherMetas} ->
            ok = store(?OTHERS, Name, Others, OtherMetas),
            ok = note_ended(Node, Meta),
            [Change]
    end.

%% The other writer may create or delete the row at any time.
store(Side, Name, Pids, Metas) ->
    case ets:update_element(?SERVICES, Name, [{Side, Pids}, {Side + 1, Metas}]) of
        _ when Pids =:= [] ->
            true = ets:delete_object(?SERVICES, {Name, [], [], [], []}),
            ok;
        true ->
            ok;
        false ->
            case ets:insert_new(?SERVICES, new_row(Side, Name, Pids, Metas)) of
                true -> ok;
                false -> store(Side, Name, Pids, Metas)
            end
    end.

new_row(?OWN, Name, Pids, Metas) -> {Name, Pids, Metas, [], []};
new_row(?OTHERS, Name, Pids, Metas) -> {Name, [], [], Pids, Metas}.

%% Splits one side of a row into the entry of `Node' and the others.
take_entry(Side, Name, Node) ->
    case ets:lookup(?SERVICES, Name) of
        [Row] -> split_entries(Node, element(Side, Row), element(Side + 1, Row));
        [] -> {none, [], []}
    end.

split_entries(_Node, [], []) ->
    {none, [], []};
split_entries(Node, [Pid | Pids], [Meta | Metas]) when node(Pid) =:= Node ->
    {{Pid, Meta}, Pids, Metas};
split_entries(Node, [Pid | Pids], [Meta | Metas]) ->
    {Old, Others, OtherMetas} = split_entries(Node, Pids, Metas),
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

%% @doc Returns the metadata to publish for another service with a stamp.
-spec mark_service(map(), stamp()) -> map().
mark_service(Meta, Stamp) ->
    Meta#{?VIA_KEY => -Stamp}.

%% @doc Returns new metadata for a local service, with the stamp of its registration.
-spec keep_mark(name(), map()) -> map().
keep_mark(Name, Meta) ->
    case find_entry(Name, node()) of
        {_Pid, #{?VIA_KEY := Mark}} -> Meta#{?VIA_KEY => Mark};
        _ -> Meta
    end.

%% @doc Returns the stamp in published metadata.
-spec stamp(map()) -> {ok, stamp()} | error.
stamp(#{?VIA_KEY := Mark}) when is_integer(Mark) -> {ok, abs(Mark)};
stamp(#{}) -> error.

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
        ets:new(Table, [named_table, public, {read_concurrency, Table =:= ?SERVICES}])
     || Table <- [?SERVICES, ?REFUSED, ?STALE, ?ENDED], ets:whereis(Table) =:= undefined
    ],
    _ = ets:whereis(?HIDDEN) =:= undefined andalso barrel_p2p_hidden:new(?HIDDEN),
    ok.
