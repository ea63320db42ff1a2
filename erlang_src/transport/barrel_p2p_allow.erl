%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Applies the list of `net_kernel:allow/1' to links, which carry gossip and streams besides channels.
%%%
%%% Each handshake and each dial asks {@link is_allowed/1}. OTP reports no change of the list, so this process also
%%% closes the links that are older than their exclusion. A link with a channel stays, as a TCP connection does.
%%%
%%% The record of an excluded member that another member passes on is kept, so that all nodes count the same members.
%%% This process logs such members.
-module(barrel_p2p_allow).
-behaviour(gen_server).

%% API
-export([start_link/0, is_allowed/1, excluded_members/0, refine_failure/2]).
%% Internal, exported for tests
-export([excluded/2]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

%% The excluded members that have been logged.
-type state() :: [node()].

-define(PERIOD_MS, 1000).
%% Names in one log entry.
-define(MAX_LOGGED, 20).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Returns whether a peer may have a link, given its node name or, for a client, its host. Creates no atom.
%% Calls `net_kernel'.
-spec is_allowed(node() | binary()) -> boolean().
is_allowed(Peer) ->
    excluded([Peer], allowed()) =:= [].

%% @doc Returns the reachable members that the list excludes, sorted.
-spec excluded_members() -> [node()].
excluded_members() ->
    lists:sort(excluded(barrel_p2p_directory:members(), allowed())).

%% @doc Returns the reason for a failed dial of the gossip node, which gets neither address nor secret for an excluded node.
-spec refine_failure(Name :: binary(), Reason) -> Reason | {auth, not_allowed}.
refine_failure(Name, Reason) ->
    case lists:member(Reason, [no_address, {auth, no_secret}]) andalso not is_allowed(Name) of
        true -> {auth, not_allowed};
        false -> Reason
    end.

%% @private An entry of the list is a node name, a host, or a name followed by `@'. A client may have a link if any node of
%% its host is allowed: it names itself only in the handshake of its channel.
-spec excluded([Peer], Allowed :: [atom()]) -> [Peer] when Peer :: node() | binary().
excluded(_Peers, []) ->
    [];
excluded(Peers, Allowed) ->
    Entries = [parts(Entry) || Entry <- Allowed, not lists:prefix("@", atom_to_list(Entry))],
    Index = maps:from_keys(Entries ++ [{client, Host} || {_, Host} <- Entries, Host =/= <<>>], []),
    [Peer || Peer <- Peers, not lists:any(fun(Key) -> is_map_key(Key, Index) end, keys(parts(Peer)))].

%%%===================================================================
%%% gen_server
%%%===================================================================

%% @private
-spec init([]) -> {ok, state()}.
init([]) ->
    _ = barrel_p2p_routine:send_within(?PERIOD_MS, check),
    {ok, []}.

%% @private
-spec handle_call(term(), gen_server:from(), state()) -> {reply, {error, unknown_call}, state()}.
handle_call(_Request, _From, Logged) ->
    {reply, {error, unknown_call}, Logged}.

%% @private
-spec handle_cast(term(), state()) -> {noreply, state()}.
handle_cast(Message, Logged) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, Logged}.

%% @private
-spec handle_info(term(), state()) -> {noreply, state()}.
handle_info(check, Logged) ->
    Members = check(allowed(), barrel_p2p_endpoint:handle()),
    ok = log_members(Members -- Logged),
    _ = barrel_p2p_routine:send_within(?PERIOD_MS, check),
    {noreply, Members};
handle_info(Message, Logged) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, Logged}.

%%%===================================================================
%%% Internal
%%%===================================================================

allowed() ->
    try net_kernel:allowed() of
        {ok, Allowed} -> Allowed;
        ignored -> []
    catch
        %% The distribution has stopped.
        exit:_ -> []
    end.

parts(Name) when is_atom(Name) ->
    parts(atom_to_binary(Name));
parts(Name) ->
    case binary:split(Name, <<"@">>) of
        [Short, Host] -> {Short, Host};
        [Host] -> {<<>>, Host}
    end.

keys({<<>>, Host}) -> [{client, Host}];
keys({Short, Host}) -> [{Short, Host}, {<<>>, Host}, {Short, <<>>}].

%% Returns the excluded members.
check([_ | _] = Allowed, {ok, Handle}) ->
    Linked = lists:usort([Name || #{name := Name} <- barrel_p2p_endpoint:links()]),
    %% The link of a client has the name of its host.
    Connected = [Name || Node <- nodes(connected), Name <- [atom_to_binary(Node), element(2, parts(Node))]],
    lists:foreach(fun(Name) -> close_links(Handle, Name) end, excluded(Linked, Allowed) -- Connected),
    lists:sort(excluded(barrel_p2p_directory:members(), Allowed));
check(_Allowed, _Handle) ->
    [].

close_links(Handle, Name) ->
    barrel_p2p_log:report(notice, "a link is closed, because net_kernel:allow/1 excludes its peer", #{peer => Name}),
    barrel_p2p_nif:node_exclude(Handle, Name).

log_members([]) ->
    ok;
log_members(Members) ->
    barrel_p2p_log:report(warning, "nodes that net_kernel:allow/1 excludes are members of the cluster", #{
        peers => lists:sublist(Members, ?MAX_LOGGED),
        count => length(Members),
        remedy => <<"exclude them on every member, because their writes arrive through the others; or allow them here">>
    }).
