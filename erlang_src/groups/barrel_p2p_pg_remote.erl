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
-export([new/0, apply_update/2, retry_hidden/1, counts/1]).

-export_type([remote/0]).

-type key() :: {node(), barrel_p2p_entries:id()}.
-type changes() :: [barrel_p2p_pg_table:change()].

-record(remote, {
    shown = #{} :: #{key() => {barrel_p2p_pg:group(), pid()}},
    hidden = #{} :: #{key() => Value :: binary()},
    refused = #{} :: #{key() => []},
    %% a refused entry has been logged
    logged = false :: boolean()
}).

-opaque remote() :: #remote{}.

%% @doc Returns the state without memberships.
-spec new() -> remote().
new() ->
    #remote{}.

%% @doc Applies an update, and returns the changes in order. Broadcasts in the update are ignored.
-spec apply_update(barrel_p2p_entries:update(), remote()) -> {changes(), remote()}.
apply_update({snapshot, Entries}, #remote{shown = Shown, hidden = Hidden, refused = Refused} = Remote) ->
    Present = maps:from_keys([{Node, Id} || {Node, Id, _} <- Entries], []),
    Gone = [Key || Known <- [Shown, Hidden, Refused], Key <- maps:keys(Known), not is_map_key(Key, Present)],
    Removals = [{remove, Node, Id} || {Node, Id} <- lists:sort(Gone)],
    apply_update({events, Removals ++ [{put, Node, Id, Value} || {Node, Id, Value} <- Entries]}, Remote);
apply_update({events, Events}, Remote) ->
    {Changes, Applied} = lists:foldl(fun apply_event/2, {[], Remote}, Events),
    {lists:reverse(Changes), Applied}.

%% @doc Shows the hidden entries that now fit the atom budget.
-spec retry_hidden(remote()) -> {changes(), remote()}.
retry_hidden(#remote{hidden = Hidden} = Remote) ->
    Affordable = [{put, Node, Id, Value} || {{Node, Id}, Value} <- maps:to_list(Hidden), barrel_p2p_term:is_affordable(Value)],
    apply_update({events, lists:sort(Affordable)}, Remote).

%% @doc Returns the number of hidden and of refused entries.
-spec counts(remote()) -> {Hidden :: non_neg_integer(), Refused :: non_neg_integer()}.
counts(#remote{hidden = Hidden, refused = Refused}) ->
    {map_size(Hidden), map_size(Refused)}.

apply_event({put, Node, Id, Value}, {_, #remote{shown = Shown}} = Acc) ->
    Key = {Node, Id},
    case {barrel_p2p_term:decode(Value), Shown} of
        {{ok, Membership}, #{Key := Membership}} -> Acc;
        {Decoded, _} -> add_entry(Key, Value, Decoded, remove_entry(Key, Acc))
    end;
apply_event({remove, Node, Id}, Acc) ->
    remove_entry({Node, Id}, Acc);
apply_event({broadcast, _}, Acc) ->
    Acc.

add_entry({Node, _} = Key, _Value, {ok, {Group, Pid}}, {Changes, #remote{shown = Shown} = Remote}) when
    is_pid(Pid), node(Pid) =:= Node
->
    {[{join, Group, Pid} | Changes], Remote#remote{shown = Shown#{Key => {Group, Pid}}}};
add_entry(Key, Value, {error, too_many_atoms}, {Changes, #remote{hidden = Hidden} = Remote}) ->
    {Changes, Remote#remote{hidden = Hidden#{Key => Value}}};
add_entry({Node, _} = Key, _Value, _Decoded, {Changes, #remote{refused = Refused, logged = Logged} = Remote}) ->
    _ = Logged orelse log_refused(Node),
    {Changes, Remote#remote{refused = Refused#{Key => []}, logged = true}}.

remove_entry(Key, {Changes, #remote{shown = Shown, hidden = Hidden, refused = Refused} = Remote}) ->
    case maps:take(Key, Shown) of
        {{Group, Pid}, Rest} -> {[{leave, Group, Pid} | Changes], Remote#remote{shown = Rest}};
        error -> {Changes, Remote#remote{hidden = maps:remove(Key, Hidden), refused = maps:remove(Key, Refused)}}
    end.

log_refused(Node) ->
    barrel_p2p_log:report(error, "a group membership of another node is refused", #{
        node => Node,
        reason => <<"the process does not belong to that node, or the entry cannot be read; further ones are counted">>
    }).
