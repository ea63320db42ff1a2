%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Process groups over the whole cluster, with the API of OTP's `pg' and publishing.
%%%
%%% ```
%%% Scope = barrel_p2p_pg:child_spec(games),
%%% {ok, _} = supervisor:start_child(MySupervisor, Scope),     % once on each node
%%% ok = barrel_p2p_pg:join(games, {table, 7}, self()),
%%% ok = barrel_p2p_pg:publish(games, {table, 7}, your_turn),  % on any of these nodes
%%% receive your_turn -> ok end.
%%% '''
%%%
%%% OTP's `pg' shows the members on directly connected nodes. This module shows those on all
%%% reachable members of the cluster. To switch, replace `pg:' by `barrel_p2p_pg:'. The two modules
%%% are independent and can run side by side, also with scopes of the same name.
%%%
%%% A scope is a process that your application starts. The default scope is `pg'. Reads are ETS
%%% lookups in the calling process. A change is visible on this node when its call returns, and on
%%% other nodes up to some round trips later. <a href="concepts-groups.md">docs/concepts/groups.md</a> has
%%% the limits.
%%%
%%% Unlike in `pg', the process and the table of a scope are called `barrel_p2p_pg:Scope'. A monitor
%%% message can combine several changes of a group, and lists only the processes that did join or
%%% leave.
-module(barrel_p2p_pg).

-compile({no_auto_import, [monitor/2, demonitor/1, demonitor/2]}).

%% API
-export([child_spec/1, start/1, start_link/0, start_link/1]).
-export([join/2, join/3, leave/2, leave/3]).
-export([get_members/1, get_members/2, get_local_members/1, get_local_members/2]).
-export([which_groups/0, which_groups/1, which_local_groups/0, which_local_groups/1, which_nodes/2]).
-export([monitor_scope/0, monitor_scope/1, monitor/1, monitor/2, demonitor/1, demonitor/2]).
-export([publish/2, publish/3, publish/4]).

-export_type([scope/0, group/0, publish_options/0, publish_error/0]).

-type scope() :: atom().
-type group() :: term().
-type publish_options() :: #{via => direct | tree | prefer_tree}.

-type publish_error() :: not_started | not_distributed | too_large | busy | not_listening.
%% `not_started' means that the scope does not run on this node, and `not_distributed' that this VM is a
%% task without a node name. The other errors come only from `tree'.

-define(DEFAULT_SCOPE, pg).
%% A larger message is not even encoded for the tree, whose limit is lower.
-define(MAX_ENCODED_BYTES, 65536).
%% How long `prefer_tree' waits for a busy tree. The caller may be a server whose clients wait five seconds.
-define(BUSY_MS, 1000).
-define(BUSY_RETRY_MS, 10).

%%%===================================================================
%%% Scopes
%%%===================================================================

%% @doc Returns the child of a scope for your supervisor. In Elixir, list `{:barrel_p2p_pg, :games}',
%% or only the module for the default scope, which passes `[]'.
-spec child_spec(scope() | []) -> supervisor:child_spec().
child_spec([]) ->
    child_spec(?DEFAULT_SCOPE);
child_spec(Scope) when is_atom(Scope) ->
    #{id => {?MODULE, Scope}, start => {?MODULE, start_link, [Scope]}}.

%% @doc Starts a scope that is not linked to the caller.
-spec start(scope()) -> {ok, pid()} | {error, {already_started, pid()}}.
start(Scope) when is_atom(Scope) ->
    barrel_p2p_pg_scope:start(Scope, nolink).

%% @doc Starts the default scope `pg', for a supervisor.
-spec start_link() -> {ok, pid()} | {error, {already_started, pid()}}.
start_link() ->
    start_link(?DEFAULT_SCOPE).

%% @doc Starts a scope, for a supervisor. When the scope exits, the processes of this node leave its groups.
-spec start_link(scope()) -> {ok, pid()} | {error, {already_started, pid()}}.
start_link(Scope) when is_atom(Scope) ->
    barrel_p2p_pg_scope:start(Scope, link).

%%%===================================================================
%%% Joining and leaving
%%%===================================================================

%% @equiv join(pg, Group, PidOrPids)
-spec join(group(), pid() | [pid()]) -> ok | {error, too_large | full}.
join(Group, PidOrPids) ->
    join(?DEFAULT_SCOPE, Group, PidOrPids).

%% @doc Adds local processes to a group. A process may join several times, and must then leave as often.
%% `too_large': the name of the group exceeds 60 KiB. `full': the registry has no room. After an error none of the
%% processes has joined. Raises `{nolocal, Pid}' for a process of another node.
-spec join(scope(), group(), pid() | [pid()]) -> ok | {error, too_large | full}.
join(Scope, Group, PidOrPids) when is_pid(PidOrPids); is_list(PidOrPids) ->
    Pids = local_pids(PidOrPids),
    case barrel_p2p_entries:check_size(barrel_p2p_pg_scope:space(Scope), Group, length(Pids)) of
        ok -> call(Scope, {join, Group, Pids});
        {error, _} = Error -> Error
    end.

%% @equiv leave(pg, Group, PidOrPids)
-spec leave(group(), pid() | [pid()]) -> ok | not_joined.
leave(Group, PidOrPids) ->
    leave(?DEFAULT_SCOPE, Group, PidOrPids).

%% @doc Removes one membership of each local process. Returns `not_joined' if none of them is a member.
-spec leave(scope(), group(), pid() | [pid()]) -> ok | not_joined.
leave(Scope, Group, PidOrPids) when is_pid(PidOrPids); is_list(PidOrPids) ->
    call(Scope, {leave, Group, local_pids(PidOrPids)}).

local_pids(Pid) when is_pid(Pid) ->
    local_pids([Pid]);
local_pids(Pids) ->
    lists:foreach(fun(Pid) -> is_pid(Pid) andalso node(Pid) =:= node() orelse error({nolocal, Pid}) end, Pids),
    Pids.

%%%===================================================================
%%% Reading
%%%===================================================================

%% @equiv get_members(pg, Group)
-spec get_members(group()) -> [pid()].
get_members(Group) ->
    get_members(?DEFAULT_SCOPE, Group).

%% @doc Returns the members of a group on all nodes, in no particular order. A process appears once for each join.
-spec get_members(scope(), group()) -> [pid()].
get_members(Scope, Group) ->
    barrel_p2p_pg_table:members(barrel_p2p_pg_scope:name(Scope), Group).

%% @equiv get_local_members(pg, Group)
-spec get_local_members(group()) -> [pid()].
get_local_members(Group) ->
    get_local_members(?DEFAULT_SCOPE, Group).

%% @doc Returns the members of a group on this node.
-spec get_local_members(scope(), group()) -> [pid()].
get_local_members(Scope, Group) ->
    barrel_p2p_pg_table:local_members(barrel_p2p_pg_scope:name(Scope), Group).

%% @equiv which_groups(pg)
-spec which_groups() -> [group()].
which_groups() ->
    which_groups(?DEFAULT_SCOPE).

%% @doc Returns the groups that have members. Raises `badarg' if the scope does not run.
-spec which_groups(scope()) -> [group()].
which_groups(Scope) when is_atom(Scope) ->
    barrel_p2p_pg_table:groups(barrel_p2p_pg_scope:name(Scope)).

%% @equiv which_local_groups(pg)
-spec which_local_groups() -> [group()].
which_local_groups() ->
    which_local_groups(?DEFAULT_SCOPE).

%% @doc Returns the groups that have members on this node. Raises `badarg' if the scope does not run.
-spec which_local_groups(scope()) -> [group()].
which_local_groups(Scope) when is_atom(Scope) ->
    barrel_p2p_pg_table:local_groups(barrel_p2p_pg_scope:name(Scope)).

%% @doc Returns the other nodes that {@link publish/3} sends to: those with members of the group, also if they drain,
%% or are unreachable and still connected.
-spec which_nodes(scope(), group()) -> [node()].
which_nodes(Scope, Group) ->
    barrel_p2p_pg_table:remote_nodes(barrel_p2p_pg_scope:name(Scope), Group).

%%%===================================================================
%%% Monitoring
%%%===================================================================

%% @equiv monitor_scope(pg)
-spec monitor_scope() -> {reference(), #{group() => [pid()]}}.
monitor_scope() ->
    monitor_scope(?DEFAULT_SCOPE).

%% @doc Returns all groups with their members. The caller then receives `{Ref, join | leave, Group, Pids}' for each
%% later change, until it calls {@link demonitor/2} or the scope exits.
-spec monitor_scope(scope() | pid()) -> {Ref :: reference(), #{group() => [pid()]}}.
monitor_scope(Scope) ->
    call(Scope, {monitor, scope}).

%% @equiv monitor(pg, Group)
-spec monitor(group()) -> {reference(), [pid()]}.
monitor(Group) ->
    monitor(?DEFAULT_SCOPE, Group).

%% @doc Like {@link monitor_scope/1}, for one group.
-spec monitor(scope() | pid(), group()) -> {Ref :: reference(), [pid()]}.
monitor(Scope, Group) ->
    call(Scope, {monitor, {group, Group}}).

%% @equiv demonitor(pg, Ref)
-spec demonitor(reference()) -> ok | false.
demonitor(Ref) ->
    demonitor(?DEFAULT_SCOPE, Ref).

%% @doc Ends a monitor, and removes its messages from the caller's mailbox. Returns `false' for an unknown monitor.
-spec demonitor(scope() | pid(), reference()) -> ok | false.
demonitor(Scope, Ref) ->
    call(Scope, {demonitor, Ref}) =:= ok andalso flush(Ref).

flush(Ref) ->
    receive
        {Ref, Verb, _Group, _Pids} when Verb =:= join; Verb =:= leave -> flush(Ref)
    after 0 -> ok
    end.

call(Server, Request) when is_pid(Server) -> gen_server:call(Server, Request, infinity);
call(Scope, Request) -> gen_server:call(barrel_p2p_pg_scope:name(Scope), Request, infinity).

%%%===================================================================
%%% Publishing
%%%===================================================================

%% @equiv publish(pg, Group, Message, #{})
-spec publish(group(), Message :: term()) -> ok | {error, not_started | not_distributed}.
publish(Group, Message) ->
    publish(?DEFAULT_SCOPE, Group, Message).

%% @equiv publish(Scope, Group, Message, #{})
-spec publish(scope(), group(), Message :: term()) -> ok | {error, not_started | not_distributed}.
publish(Scope, Group, Message) ->
    barrel_p2p_mode:unless_task(fun() -> publish_direct(Scope, Group, Message) end).

%% @doc Sends `Message' as it is to every member of a group, once for each join. One copy travels to each node.
%% That includes the members on draining nodes, which {@link get_members/2} omits. `ok' does not confirm delivery.
%% After an error no member gets the message.
%%
%% `via => direct' (the default) sends over distribution to the nodes that have members, and keeps the order of the
%% messages from one sender to one group. `via => tree' uses the broadcast tree: it opens no channel, does not keep the
%% order, and takes at most 60 KiB. `via => prefer_tree' uses the tree for up to 8 MiB, in fragments. It sends like
%% `direct' what the tree does not take within a second, and so fails only with `not_started'.
%% Raises `{bad_option, {Key, Value}}' for any other option.
-spec publish(scope(), group(), Message :: term(), barrel_p2p:or_list(publish_options())) -> ok | {error, publish_error()}.
publish(Scope, Group, Message, Options) ->
    Subject = {"barrel_p2p_pg:publish", [via]},
    Via = maps:fold(fun check_option/3, direct, barrel_p2p_options:warn_unknown(Subject, Options)),
    barrel_p2p_mode:unless_task(fun() -> publish_via(Via, Scope, Group, Message) end).

publish_via(Via, Scope, Group, Message) ->
    case Via of
        direct -> publish_direct(Scope, Group, Message);
        tree -> publish_tree(Scope, Group, Message);
        prefer_tree ->
            case offer_to_tree(Scope, Group, Message, barrel_p2p_time:deadline(?BUSY_MS)) of
                ok -> ok;
                {error, _} -> publish_direct(Scope, Group, Message)
            end
    end.

check_option(via, Via, _Default) when Via =:= direct; Via =:= tree; Via =:= prefer_tree -> Via;
check_option(Key, Value, _Via) -> error({bad_option, {Key, Value}}).

publish_direct(Scope, Group, Message) ->
    Name = barrel_p2p_pg_scope:name(Scope),
    case ets:whereis(Name) of
        undefined ->
            {error, not_started};
        _ ->
            ok = barrel_p2p_pg_window:send(Name, Group, Message, barrel_p2p_pg_table:remote_counts(Name, Group)),
            barrel_p2p_pg_scope:deliver(Name, Group, Message)
    end.

publish_tree(Scope, Group, Message) ->
    Name = barrel_p2p_pg_scope:name(Scope),
    case {ets:whereis(Name), barrel_p2p_term:is_larger({Group, Message}, ?MAX_ENCODED_BYTES)} of
        {undefined, _} ->
            {error, not_started};
        {_, true} ->
            {error, too_large};
        {_, false} ->
            Body = barrel_p2p_pg_scope:encode_broadcast(Group, Message),
            case barrel_p2p_entries:broadcast(barrel_p2p_pg_scope:space(Scope), Body) of
                ok -> barrel_p2p_pg_scope:deliver(Name, Group, Message);
                {error, _} = Error -> Error
            end
    end.

%% After an error the last fragment has not been sent, so no member gets the message.
offer_to_tree(Scope, Group, Message, Deadline) ->
    case retry_while_busy(fun() -> publish_tree(Scope, Group, Message) end, Deadline) of
        {error, too_large} ->
            case send_fragments(barrel_p2p_pg_scope:space(Scope), to_fragments(Group, Message), Deadline) of
                ok -> barrel_p2p_pg_scope:deliver(barrel_p2p_pg_scope:name(Scope), Group, Message);
                {error, _} = Error -> Error
            end;
        Result ->
            Result
    end.

to_fragments(Group, Message) ->
    Max = barrel_p2p_pg_fragments:max_bytes(),
    MayFit = not barrel_p2p_term:is_larger({Group, Message}, Max),
    case MayFit andalso iolist_to_binary(barrel_p2p_pg_scope:encode_broadcast(Group, Message)) of
        Body when byte_size(Body) =< Max -> barrel_p2p_pg_fragments:split(erlang:md5(term_to_binary(make_ref())), Body);
        _ -> too_large
    end.

send_fragments(_Space, too_large, _Deadline) ->
    {error, too_large};
send_fragments(_Space, [], _Deadline) ->
    ok;
send_fragments(Space, [Fragment | Rest], Deadline) ->
    case retry_while_busy(fun() -> barrel_p2p_entries:broadcast(Space, Fragment) end, Deadline) of
        ok -> send_fragments(Space, Rest, Deadline);
        {error, _} = Error -> Error
    end.

%% The gossip node has no signal for free room.
retry_while_busy(Send, Deadline) ->
    case {Send(), barrel_p2p_time:time_left(Deadline)} of
        {{error, busy}, Left} when Left > 0 ->
            ok = timer:sleep(?BUSY_RETRY_MS),
            retry_while_busy(Send, Deadline);
        {Result, _} ->
            Result
    end.
