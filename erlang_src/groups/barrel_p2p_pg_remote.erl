%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The memberships of other nodes in one scope: turns internal entries into joins and leaves. Runs in the
%%% scope's process.
%%%
%%% The value of an entry is `{Group, Pid}'. An entry is <em>hidden</em> while it needs more new atoms than
%%% `max_remote_atoms' allows. It is <em>refused</em> if it cannot be read or its process belongs to another node.
-module(barrel_p2p_pg_remote).

%% API
-export([new/1, apply_update/2, show/2, count_refused/1, has_retained/1, check_retained/1]).

-export_type([remote/0]).

-type key() :: {node(), barrel_p2p_entries:id()}.
-type changes() :: [barrel_p2p_pg_table:change()].

-record(remote, {
    %% {key(), {Group, Pid}}. As a map they would be copied by garbage collections.
    shown :: ets:table(),
    retained = barrel_p2p_pg_retained:new() :: barrel_p2p_pg_retained:retained(),
    hidden :: barrel_p2p_hidden:table(),
    refused = #{} :: #{key() => []},
    %% a refused entry has been logged
    logged = false :: boolean()
}).

-opaque remote() :: #remote{}.

%% @doc Returns the state without memberships. It has a table that belongs to the caller.
-spec new(barrel_p2p_hidden:table()) -> remote().
new(Hidden) ->
    #remote{shown = ets:new(?MODULE, [protected]), hidden = Hidden}.

%% @doc Applies an update, and returns the changes in order. Broadcasts in the update are ignored.
-spec apply_update(barrel_p2p_pg_order:update(), remote()) -> {changes(), remote()}.
apply_update({snapshot, Entries}, #remote{shown = Shown, hidden = Hidden, refused = Refused} = Remote) ->
    Present = maps:from_keys([{Node, Id} || {Node, Id, _} <- Entries], []),
    ShownKeys = ets:select(Shown, [{{'$1', '_'}, [], ['$1']}]),
    Known = ShownKeys ++ barrel_p2p_hidden:ids(Hidden) ++ maps:keys(Refused),
    Gone = [Key || Key <- Known, not is_map_key(Key, Present)],
    Removals = [{remove, Node, Id} || {Node, Id} <- lists:sort(Gone)],
    apply_update({events, Removals ++ [{put, Node, Id, Value} || {Node, Id, Value} <- Entries]}, Remote);
apply_update({events, Events}, Remote) ->
    {Changes, Applied} = lists:foldl(fun apply_event/2, {[], Remote}, Events),
    {lists:reverse(Changes), Applied}.

%% @doc Shows hidden entries that now fit the atom budget.
-spec show([{key(), [binary()]}], remote()) -> {changes(), remote()}.
show(Entries, Remote) ->
    apply_update({events, [{put, Node, Id, Value} || {{Node, Id}, [Value]} <- Entries]}, Remote).

%% @doc Returns the number of refused entries.
-spec count_refused(remote()) -> non_neg_integer().
count_refused(#remote{refused = Refused}) ->
    map_size(Refused).

%% @doc Whether {@link check_retained/1} has work.
-spec has_retained(remote()) -> boolean().
has_retained(#remote{retained = Retained}) ->
    not barrel_p2p_pg_retained:is_empty(Retained).

%% @doc See {@link barrel_p2p_pg_retained:check/1}.
-spec check_retained(remote()) -> {changes(), remote()}.
check_retained(#remote{retained = Retained} = Remote) ->
    set_retained(barrel_p2p_pg_retained:check(Retained), {[], Remote}).

apply_event({put, Node, Id, Value}, {_, #remote{shown = Shown}} = Acc) ->
    Key = {Node, Id},
    case {barrel_p2p_term:decode(Value), ets:lookup(Shown, Key)} of
        {{ok, Membership}, [{_, Membership}]} -> Acc;
        {Decoded, _} -> add_entry(Key, Value, Decoded, end_membership(Key, Acc))
    end;
apply_event({leave, Node, Id}, Acc) ->
    end_membership({Node, Id}, Acc);
apply_event({remove, Node, Id}, {_, #remote{shown = Shown, retained = Retained}} = Acc) ->
    Key = {Node, Id},
    case ets:lookup(Shown, Key) of
        [{_, Membership}] ->
            set_retained(barrel_p2p_pg_retained:add(Key, Membership, Retained), remove_entry(Key, Acc));
        [] ->
            remove_entry(Key, Acc)
    end;
apply_event({broadcast, _}, Acc) ->
    Acc.

end_membership(Key, {_, #remote{retained = Retained}} = Acc) ->
    set_retained(barrel_p2p_pg_retained:remove(Key, Retained), remove_entry(Key, Acc)).

set_retained({New, Retained}, {Changes, Remote}) ->
    {New ++ Changes, Remote#remote{retained = Retained}}.

add_entry({Node, _} = Key, _Value, {ok, {Group, Pid}}, {Changes, #remote{shown = Shown} = Remote}) when
    is_pid(Pid), node(Pid) =:= Node
->
    true = ets:insert(Shown, {Key, {Group, Pid}}),
    {[{verb(join, Key), Group, Pid} | Changes], Remote};
add_entry(Key, Value, {error, too_many_atoms}, {_, #remote{hidden = Hidden}} = Acc) ->
    ok = barrel_p2p_hidden:add(Hidden, Key, [Value]),
    Acc;
add_entry({Node, _} = Key, _Value, _Decoded, {Changes, #remote{refused = Refused, logged = Logged} = Remote}) ->
    _ = Logged orelse log_refused(Node),
    {Changes, Remote#remote{refused = Refused#{Key => []}, logged = true}}.

remove_entry(Key, {Changes, #remote{shown = Shown, hidden = Hidden, refused = Refused} = Remote}) ->
    case ets:take(Shown, Key) of
        [{_, {Group, Pid}}] ->
            {[{verb(leave, Key), Group, Pid} | Changes], Remote};
        [] ->
            ok = barrel_p2p_hidden:remove(Hidden, Key),
            {Changes, Remote#remote{refused = maps:remove(Key, Refused)}}
    end.

verb(Verb, {_Node, Id}) ->
    case barrel_p2p_entries:from_withdrawn(Id) of
        {ok, _} -> {withdrawn, Verb};
        error -> Verb
    end.

log_refused(Node) ->
    barrel_p2p_log:report(error, "a group membership of another node is refused", #{
        node => Node,
        reason => <<"the process does not belong to that node, or the entry cannot be read; further ones are counted">>
    }).
