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
-export([new/1, apply_update/2, show/2, counts/1, has_retained/1, check_retained/1]).

-export_type([remote/0]).

-type key() :: {node(), barrel_p2p_entries:id()}.
-type changes() :: [barrel_p2p_pg_table:change()].
-type counts() :: #{hidden := non_neg_integer(), refused := non_neg_integer()}.

-record(remote, {
    %% {key(), {Group, Pid} | hidden | refused}. As a map they would be copied by garbage collections.
    entries :: ets:table(),
    retained = barrel_p2p_pg_retained:new() :: barrel_p2p_pg_retained:retained(),
    hidden :: barrel_p2p_hidden:table(),
    counts = #{hidden => 0, refused => 0} :: counts(),
    %% a refused entry has been logged
    logged = false :: boolean()
}).

-opaque remote() :: #remote{}.

%% @doc Returns the state without memberships. It has a table that belongs to the caller.
-spec new(barrel_p2p_hidden:table()) -> remote().
new(Hidden) ->
    #remote{entries = ets:new(?MODULE, [protected]), hidden = Hidden}.

%% @doc Applies an update, and returns the changes in order. Broadcasts in the update are ignored.
-spec apply_update(barrel_p2p_pg_order:update(), remote()) -> {changes(), remote()}.
apply_update({snapshot, Entries}, #remote{entries = Table} = Remote) ->
    Present = maps:from_keys([{Node, Id} || {Node, Id, _} <- Entries], []),
    Known = ets:select(Table, [{{'$1', '_'}, [], ['$1']}]),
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

%% @doc Returns the numbers of hidden and of refused entries.
-spec counts(remote()) -> counts().
counts(#remote{counts = Counts}) ->
    Counts.

%% @doc Whether {@link check_retained/1} has work.
-spec has_retained(remote()) -> boolean().
has_retained(#remote{retained = Retained}) ->
    not barrel_p2p_pg_retained:is_empty(Retained).

%% @doc See {@link barrel_p2p_pg_retained:check/1}.
-spec check_retained(remote()) -> {changes(), remote()}.
check_retained(#remote{retained = Retained} = Remote) ->
    set_retained(barrel_p2p_pg_retained:check(Retained), {[], Remote}).

apply_event({put, Node, Id, Value}, {_, #remote{entries = Table}} = Acc) ->
    Key = {Node, Id},
    Entry = decode_entry(Node, Value),
    case ets:insert_new(Table, {Key, Entry}) of
        true -> handle_added(Key, Value, Entry, end_retained(Key, Acc));
        false -> replace_entry(Key, Value, Entry, Acc)
    end;
apply_event({leave, Node, Id}, {_, #remote{entries = Table}} = Acc) ->
    Key = {Node, Id},
    case ets:take(Table, Key) of
        [{_, Entry}] -> handle_removed(Key, Entry, Acc);
        [] -> end_retained(Key, Acc)
    end;
apply_event({remove, Node, Id}, {_, #remote{entries = Table}} = Acc) ->
    Key = {Node, Id},
    case ets:take(Table, Key) of
        [{_, Entry}] -> retain(Key, Entry, handle_removed(Key, Entry, Acc));
        [] -> Acc
    end;
apply_event({broadcast, _}, Acc) ->
    Acc.

decode_entry(Node, Value) ->
    case barrel_p2p_term:decode(Value) of
        {ok, {_Group, Pid} = Membership} when is_pid(Pid), node(Pid) =:= Node -> Membership;
        {error, too_many_atoms} -> hidden;
        _ -> refused
    end.

replace_entry(Key, Value, Entry, {_, #remote{entries = Table}} = Acc) ->
    case ets:lookup_element(Table, Key, 2) of
        {_Group, _Pid} = Entry ->
            Acc;
        Old ->
            true = ets:insert(Table, {Key, Entry}),
            handle_added(Key, Value, Entry, handle_removed(Key, Old, Acc))
    end.

retain(Key, {_Group, _Pid} = Membership, {_, #remote{retained = Retained}} = Acc) ->
    set_retained(barrel_p2p_pg_retained:add(Key, Membership, Retained), Acc);
retain(_Key, _HiddenOrRefused, Acc) ->
    Acc.

end_retained(Key, {_, #remote{retained = Retained}} = Acc) ->
    set_retained(barrel_p2p_pg_retained:remove(Key, Retained), Acc).

set_retained({New, Retained}, {Changes, Remote}) ->
    {New ++ Changes, Remote#remote{retained = Retained}}.

handle_added(Key, _Value, {Group, Pid}, {Changes, Remote}) ->
    {[{verb(join, Key), Group, Pid} | Changes], Remote};
handle_added(Key, Value, hidden, {Changes, #remote{hidden = Hidden} = Remote}) ->
    ok = barrel_p2p_hidden:add(Hidden, Key, [Value]),
    {Changes, count(hidden, 1, Remote)};
handle_added({Node, _}, _Value, refused, {Changes, Remote}) ->
    {Changes, count(refused, 1, log_first_refusal(Node, Remote))}.

handle_removed(Key, {Group, Pid}, {Changes, Remote}) ->
    {[{verb(leave, Key), Group, Pid} | Changes], Remote};
handle_removed(Key, hidden, {Changes, #remote{hidden = Hidden} = Remote}) ->
    ok = barrel_p2p_hidden:remove(Hidden, Key),
    {Changes, count(hidden, -1, Remote)};
handle_removed(_Key, refused, {Changes, Remote}) ->
    {Changes, count(refused, -1, Remote)}.

count(Kind, Step, #remote{counts = Counts} = Remote) ->
    Remote#remote{counts = Counts#{Kind := map_get(Kind, Counts) + Step}}.

verb(Verb, {_Node, Id}) ->
    case barrel_p2p_entries:from_withdrawn(Id) of
        {ok, _} -> {withdrawn, Verb};
        error -> Verb
    end.

log_first_refusal(_Node, #remote{logged = true} = Remote) ->
    Remote;
log_first_refusal(Node, Remote) ->
    barrel_p2p_log:report(error, "a group membership of another node is refused", #{
        node => Node,
        reason => <<"the process does not belong to that node, or the entry cannot be read; further ones are counted">>
    }),
    Remote#remote{logged = true}.
