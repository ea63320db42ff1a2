%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Whether the first join of this node may still bring services, so that a lookup should wait.
%%%
%%% The first contact starts a period of two seconds. Within it, lookups wait while any contact has
%%% neither synced nor failed. One sync is not enough, because that contact may be a new node too.
%%%
%%% The functions run in the caller, and use a table that the supervisor of the application owns.
%%% The {@link barrel_p2p_listeners} get `first_join_changed' when the wait may have ended.
-module(barrel_p2p_first_join).

%% API
-export([time_left/0, may_wait/0, add_contact/1, remove_contact/1, remove_contacts/0]).
%% Internal
-export([create_table/0]).

%% `unnamed' stands for all configured contacts without a node name.
-type contact() :: node() | barrel_p2p_join:tcp_contact() | unnamed.

%% {deadline, Ms}, {group_leader, Pid}, and {{contact, contact()}} for each contact without an outcome
-define(TABLE, ?MODULE).
%% A join takes a few round trips. The wait must end well before the 5 s of a `gen_server:call'.
-define(PERIOD_MS, 2000).

%% @doc Returns the milliseconds for which a lookup that misses should wait at most.
-spec time_left() -> non_neg_integer().
time_left() ->
    Ms = period_left(),
    case Ms > 0 andalso has_contacts() of
        true -> Ms;
        false -> 0
    end.

%% @doc Returns `false' in the processes of this application. They run callbacks of the user, such as
%% log handlers, validators and discovery backends, and the join may depend on them.
-spec may_wait() -> boolean().
may_wait() ->
    barrel_p2p_ets:lookup(?TABLE, group_leader) =/= [{group_leader, group_leader()}].

%% @doc Records that a join begins. Does nothing on a node that cannot be a member.
-spec add_contact(contact()) -> ok.
add_contact(Contact) ->
    case barrel_p2p_endpoint:name(undefined) of
        undefined -> ok;
        _ -> update(fun() -> insert_contact(Contact) end)
    end.

%% @doc Records that the services of a contact are in the tables, or that its join has failed.
-spec remove_contact(contact()) -> ok.
remove_contact(Contact) ->
    update(fun() ->
        true = ets:delete(?TABLE, {contact, Contact}),
        notify_listener()
    end).

%% @doc Records that all joins are cancelled.
-spec remove_contacts() -> ok.
remove_contacts() ->
    update(fun() ->
        true = ets:match_delete(?TABLE, {{contact, '_'}}),
        notify_listener()
    end).

%% @private
-spec create_table() -> ok.
create_table() ->
    ?TABLE = ets:new(?TABLE, [named_table, public, {read_concurrency, true}]),
    true = ets:insert(?TABLE, {group_leader, group_leader()}),
    ok.

update(Change) ->
    try Change() of
        _ -> ok
    catch
        %% the application is not running, so no lookup waits
        error:badarg -> ok
    end.

insert_contact(Contact) ->
    ok = maybe_start_period(),
    case period_left() of
        0 -> false;
        _ -> ets:insert(?TABLE, {{contact, Contact}})
    end.

maybe_start_period() ->
    case ets:insert_new(?TABLE, {deadline, barrel_p2p_time:deadline(?PERIOD_MS)}) of
        true -> barrel_p2p_listeners:send_after(?PERIOD_MS, ?MODULE, first_join_changed);
        false -> ok
    end.

notify_listener() ->
    case period_left() of
        0 -> ok;
        _ -> barrel_p2p_listeners:send(?MODULE, first_join_changed)
    end.

period_left() ->
    case barrel_p2p_ets:lookup(?TABLE, deadline) of
        [{deadline, Deadline}] -> barrel_p2p_time:time_left(Deadline);
        [] -> 0
    end.

has_contacts() ->
    barrel_p2p_ets:select(?TABLE, [{{{contact, '_'}}, [], [true]}], 1) =/= [].
