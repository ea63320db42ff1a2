%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The picture of the registry that readers see: tables, and what changes them.
%%%
%%% The truth is in Rust, one log for each node. Here is a row for each name,
%%% `{Name, Pids, Metas}', with the processes that have it, one of each node at most, the one
%%% of this node first. So to find a process is one lookup that copies no meta, and a change is
%%% one insert: no reader sees half of it. The node of an entry is that of its process.
%%%
%%% Entries of other nodes that need more new atoms than `max_remote_atoms' has left are in a
%%% table of their own until they can be shown ({@link retry/0}). While a new picture
%%% arrives, those of the old one that were not confirmed yet are in a third ({@link
%%% begin_anew/1}); readers see them until the new picture is complete.
%%%
%%% Names are in their normal form ({@link barrel_p2p_key}), also in changes. A name is found whatever
%%% encoding of it another node uses.
%%%
%%% A process that died stays in its log for a while, with a value that says so (an
%%% <em>obituary</em>): other nodes must be able to tell its end from an unregistration.
%%%
%%% Who may call: anybody reads; `barrel_p2p_gossip' is the one that writes.
-module(barrel_p2p_services).

%% Readers
-export([pids/1, entries/1, names/0, own/0, stats/0]).
%% The writer
-export([told/1, begin_anew/1, show_own/3, forget_own/1, retry/0]).
%% Values
-export([entry/2, obituary/1]).
%% Internal, for barrel_p2p_sup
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
%% {{Node, Key}, Value}, and {{refused, Node}, Count}
-define(HIDDEN, barrel_p2p_services_hidden).
%% {{Node, Name}}
-define(STALE, barrel_p2p_services_stale).
%% The first element of an obituary. No pid, so it is no entry.
-define(OBITUARY, down).

%%%===================================================================
%%% Readers
%%%===================================================================

%% @doc The processes with this name, that of this node first.
-spec pids(name()) -> [pid()].
pids(Name) ->
    find(fun find_pids/1, [], Name).

find_pids(Name) ->
    %% badarg: no such name, or the application does not run
    try
        ets:lookup_element(?SERVICES, Name, 2)
    catch
        error:badarg -> []
    end.

%% Few names have another normal form, so it is looked for second.
find(Find, None, Name) ->
    case Find(Name) of
        None ->
            case barrel_p2p_key:normalize(Name) of
                Name -> None;
                Normal -> Find(Normal)
            end;
        Found ->
            Found
    end.

%% @doc The same with their metas.
-spec entries(name()) -> [{pid(), map()}].
entries(Name) ->
    {Pids, Metas} = find(fun row/1, {[], []}, Name),
    lists:zip(Pids, Metas).

%% @doc All names, sorted.
-spec names() -> [name()].
names() ->
    %% not usort: 1 and 1.0 are two names
    lists:sort(select([{{'$1', '_', '_'}, [], ['$1']}])).

%% @doc What this node has registered.
-spec own() -> [{name(), pid(), map()}].
own() ->
    Rows = select([{{'_', '$1', '_'}, [{'=:=', {node, {hd, '$1'}}, node()}], ['$_']}]),
    [{Name, Pid, Meta} || {Name, [Pid | _], [Meta | _]} <- Rows].

%% @doc How many names there are, entries that are hidden, and entries that were refused.
-spec stats() -> #{names | hidden | refused => non_neg_integer()}.
stats() ->
    case ets:whereis(?HIDDEN) of
        undefined ->
            #{names => 0, hidden => 0, refused => 0};
        Hidden ->
            Refused = ets:select(Hidden, [{{{refused, '_'}, '$1'}, [], ['$1']}]),
            #{
                names => ets:info(?SERVICES, size),
                hidden => ets:info(Hidden, size) - length(Refused),
                refused => lists:sum(Refused)
            }
    end.

select(Spec) ->
    case ets:whereis(?SERVICES) of
        undefined -> [];
        Table -> ets:select(Table, Spec)
    end.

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
%%% The writer
%%%===================================================================

%% @doc An event of Rust, or one that takes its place on a node without gossip. Answers what
%% changes for a subscriber.
-spec told(barrel_p2p_nif:told()) -> [change()].
told({service_up, NodeName, Key, Value}) ->
    up(node_of(NodeName), Key, Value);
told({service_down, <<>>, Key, Value, Why}) ->
    %% of a node whose name is forgotten already: the process knows it
    case barrel_p2p_term:decode(Value) of
        {ok, {Pid, _}} when is_pid(Pid) -> down(node(Pid), Key, Why);
        _ -> unhide('_', Key, [])
    end;
told({service_down, NodeName, Key, _Value, Why}) ->
    Node = node_of(NodeName),
    %% its services were withdrawn from others, and not from this node
    case Node =:= node() andalso barrel_p2p_drain:is_draining() of
        true -> [];
        false -> down(Node, Key, Why)
    end;
told(services_reset) ->
    begin_anew(all),
    [];
told(services_complete) ->
    Stale = ets:tab2list(?STALE),
    true = ets:delete_all_objects(?STALE),
    lists:append([remove(Name, Node, {service_down, Name, Node, noconnection}) || {{Node, Name}} <- Stale]).

%% @doc What there is has to be confirmed, until `services_complete'. `others' leaves out
%% what this node has registered.
-spec begin_anew(all | others) -> ok.
begin_anew(Which) ->
    true = ets:delete_all_objects(?HIDDEN),
    true = ets:delete_all_objects(?STALE),
    %% while this node drains no gossip has what it has registered
    Own = Which =:= all andalso not barrel_p2p_drain:is_draining(),
    Mark = fun({Name, Pids, _}, ok) ->
        Nodes = [node(Pid) || Pid <- Pids, Own orelse node(Pid) =/= node()],
        true = ets:insert(?STALE, [{{Node, Name}} || Node <- Nodes]),
        ok
    end,
    ets:foldl(Mark, ok, ?SERVICES).

%% @doc Shows a service of this node that no gossip has.
-spec show_own(name(), pid(), map()) -> [change()].
show_own(Name, Pid, Meta) ->
    put(Name, node(), Pid, Meta).

%% @doc This node has it no longer.
-spec forget_own(change()) -> [change()].
forget_own(Change) ->
    remove(element(2, Change), node(), Change).

%% @doc Shows what was hidden and can be shown by now.
-spec retry() -> [change()].
retry() ->
    Hidden = ets:select(?HIDDEN, [{{{'$1', '$2'}, '$3'}, [{is_binary, '$2'}], [{{'$1', '$2', '$3'}}]}]),
    IsPossible = fun(Bytes) -> barrel_p2p_term:is_affordable(Bytes) end,
    lists:append([up(Node, Key, Value) || {Node, Key, Value} <- Hidden, IsPossible(Key), IsPossible(Value)]).

up(Node, Key, Value) ->
    case read(Node, Key, Value) of
        {entry, Name, Pid, Meta} ->
            true = ets:delete(?STALE, {Node, Name}),
            unhide(Node, Key, put(Name, Node, Pid, Meta));
        {obituary, Name, Reason} ->
            true = ets:delete(?STALE, {Node, Name}),
            unhide(Node, Key, remove(Name, Node, {service_down, Name, Node, Reason}));
        hidden ->
            true = ets:insert(?HIDDEN, {{Node, Key}, Value}),
            conceal(Node, Key);
        refused ->
            refuse(Node),
            unhide(Node, Key, conceal(Node, Key))
    end.

down(Node, Key, Why) ->
    Changes =
        case barrel_p2p_key:decode(Key) of
            {ok, Name, _} ->
                true = ets:delete(?STALE, {Node, Name}),
                remove(Name, Node, gone(Name, Node, Why));
            %% it was never shown
            {error, _} -> []
        end,
    unhide(Node, Key, Changes).

gone(Name, Node, removed) -> {service_unregistered, Name, Node};
gone(Name, Node, unreachable) -> {service_down, Name, Node, noconnection};
gone(Name, Node, forgotten) -> {service_down, Name, Node, noconnection};
gone(Name, Node, Why) -> {service_down, Name, Node, Why}.

%% The new value of an entry cannot be read: the old one does not hold any more.
conceal(Node, Key) ->
    case barrel_p2p_key:decode(Key) of
        {ok, Name, _} ->
            true = ets:delete(?STALE, {Node, Name}),
            remove(Name, Node, {service_down, Name, Node, hidden});
        {error, _} ->
            []
    end.

unhide('_', Key, Changes) ->
    true = ets:match_delete(?HIDDEN, {{'_', Key}, '_'}),
    Changes;
unhide(Node, Key, Changes) ->
    true = ets:delete(?HIDDEN, {Node, Key}),
    Changes.

%% Nothing of what a node says can claim a process of another one.
read(Node, Key, Value) ->
    case {barrel_p2p_key:decode(Key), barrel_p2p_term:decode(Value)} of
        {{ok, Name, _}, {ok, {Pid, Meta}}} when is_pid(Pid), is_map(Meta), node(Pid) =:= Node ->
            {entry, Name, Pid, Meta};
        {{ok, Name, _}, {ok, {?OBITUARY, Reason}}} when is_atom(Reason) ->
            {obituary, Name, Reason};
        {{error, too_many_atoms}, _} ->
            hidden;
        {_, {error, too_many_atoms}} ->
            hidden;
        _ ->
            refused
    end.

refuse(Node) ->
    case ets:update_counter(?HIDDEN, {refused, Node}, 1, {{refused, Node}, 0}) of
        1 ->
            barrel_p2p_log:report(error, "a service of another node is refused", #{
                node => Node,
                reason => <<"it is no process of that node, or cannot be read; further ones are counted">>
            });
        _ ->
            ok
    end.

put(Name, Node, Pid, Meta) ->
    {Pids, Metas} = row(Name),
    {Old, Others, OtherMetas} = take(Node, Pids, Metas),
    case Old of
        {Pid, Meta} ->
            [];
        _ ->
            true = ets:insert(?SERVICES, insert(Name, Pid, Meta, Others, OtherMetas)),
            came(Old, Name, Node, Pid)
    end.

came(none, Name, Node, _Pid) ->
    [{service_registered, Name, Node}];
came({Pid, _}, Name, Node, Pid) ->
    [{service_updated, Name, Node}];
%% an end and a beginning that came as one
came({_Other, _}, Name, Node, _Pid) ->
    [{service_down, Name, Node, replaced}, {service_registered, Name, Node}].

%% The process of this node stays first.
insert(Name, Pid, Meta, [Own | Others], [OwnMeta | Metas]) when node(Own) =:= node(), node(Pid) =/= node() ->
    {Name, [Own, Pid | Others], [OwnMeta, Meta | Metas]};
insert(Name, Pid, Meta, Others, Metas) ->
    {Name, [Pid | Others], [Meta | Metas]}.

remove(Name, Node, Change) ->
    {Pids, Metas} = row(Name),
    case take(Node, Pids, Metas) of
        {none, _, _} ->
            [];
        {_, [], []} ->
            true = ets:delete(?SERVICES, Name),
            [Change];
        {_, Others, OtherMetas} ->
            true = ets:insert(?SERVICES, {Name, Others, OtherMetas}),
            [Change]
    end.

%% The entry of that node, and the others.
take(_Node, [], []) ->
    {none, [], []};
take(Node, [Pid | Pids], [Meta | Metas]) when node(Pid) =:= Node ->
    {{Pid, Meta}, Pids, Metas};
take(Node, [Pid | Pids], [Meta | Metas]) ->
    {Old, Others, OtherMetas} = take(Node, Pids, Metas),
    {Old, [Pid | Others], [Meta | OtherMetas]}.

%% Members are bounded by `max_members' and have proven who they are.
node_of(Name) ->
    binary_to_atom(Name, utf8).

%%%===================================================================
%%% Values
%%%===================================================================

%% @doc The value of a registration.
-spec entry(pid(), map()) -> binary().
entry(Pid, Meta) ->
    barrel_p2p_term:encode({Pid, Meta}).

%% @doc The value of a registration whose process has died. It must not cost others an atom:
%% reasons that every node knows are told, others are `died'.
-spec obituary(Reason :: term()) -> binary().
obituary({shutdown, _}) ->
    obituary(shutdown);
obituary(Reason) when Reason =:= normal; Reason =:= shutdown; Reason =:= killed; Reason =:= noproc ->
    barrel_p2p_term:encode({?OBITUARY, Reason});
obituary(_) ->
    barrel_p2p_term:encode({?OBITUARY, died}).

%% @private Called by the supervisor, which owns the tables: readers find them while the
%% writer is started again.
-spec create_tables() -> ok.
create_tables() ->
    _ = [
        ets:new(Table, [named_table, public, {read_concurrency, true}])
     || Table <- [?SERVICES, ?HIDDEN, ?STALE], ets:whereis(Table) =:= undefined
    ],
    ok.
