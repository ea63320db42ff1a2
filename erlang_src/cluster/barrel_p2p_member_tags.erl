%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The tags of members. The process publishes those of this node as one internal entry.
%%%
%%% Reads run in the caller. They decode the entry of a member from {@link barrel_p2p_entries_table}, so this module
%%% stores nothing per member. Unreachable members have no entry.
-module(barrel_p2p_member_tags).
-behaviour(gen_server).

%% API
-export([set/1, lookup/1, own/1, has/2]).
%% Internal
-export([start_link/0, create_table/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

%% {own, barrel_p2p_tags:stored()}
-define(TABLE, ?MODULE).
-define(SPACE, barrel_p2p_entries:space(tags, <<>>)).

-type state() :: barrel_p2p_entries:subscription().

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Replaces the tags of this node, until the application stops.
-spec set(barrel_p2p:or_list(barrel_p2p_tags:given())) -> ok | {error, barrel_p2p_tags:error() | not_started}.
set(Tags) ->
    case {barrel_p2p_tags:check(Tags), ets:whereis(?TABLE)} of
        {{error, _} = Error, _} ->
            Error;
        {_, undefined} ->
            {error, not_started};
        {{ok, Stored}, _} ->
            ok = store_own(Stored),
            %% a process that is restarting reads the table when it starts
            gen_server:cast(?MODULE, publish)
    end.

%% @doc Returns the tags of a node, which are empty if it has none or the application is not running.
-spec lookup(node()) -> barrel_p2p_tags:stored().
lookup(Node) when Node =:= node() ->
    case barrel_p2p_ets:select(?TABLE, [{{own, '$1'}, [], ['$1']}]) of
        [Own] -> Own;
        [] -> #{}
    end;
lookup(Node) ->
    case barrel_p2p_entries_table:find({?SPACE, 0, Node}) of
        {ok, Encoded} -> barrel_p2p_tags:decode(Encoded);
        error -> #{}
    end.

%% @doc Returns the tags of this node that have one of these keys. Raises `badarg' for an invalid key.
-spec own([atom() | binary()]) -> barrel_p2p_tags:stored().
own(Keys) ->
    maps:with([barrel_p2p_tags:to_stored_key(Key) || Key <- Keys], lookup(node())).

%% @doc Whether a node has all of these tags.
-spec has(node(), barrel_p2p_tags:stored()) -> boolean().
has(Node, Wanted) ->
    maps:with(maps:keys(Wanted), lookup(Node)) =:= Wanted.

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], [{hibernate_after, 1000}]).

%% @private The supervisor calls this and owns the table, so the tags outlive the process.
-spec create_table() -> ok.
create_table() ->
    ?TABLE = ets:new(?TABLE, [named_table, public, {read_concurrency, true}]),
    {ok, Configured} = barrel_p2p_tags:check(barrel_p2p_config:get(member_tags)),
    store_own(Configured).

store_own(Tags) ->
    Library = [
        {<<"otp">>, list_to_binary(erlang:system_info(otp_release))}
        | [{<<"version">>, list_to_binary(Version)} || {ok, Version} <- [application:get_key(barrel_p2p, vsn)]]
    ],
    true = ets:insert(?TABLE, {own, maps:merge(Tags, maps:from_list(Library))}),
    ok.

%%%===================================================================
%%% gen_server
%%%===================================================================

%% The supervisor restarts this process with `barrel_p2p_entries'.
-spec init([]) -> {ok, state()}.
init([]) ->
    {ok, Subscription, _Monitor} = barrel_p2p_entries:subscribe(?SPACE, own_entries()),
    {ok, Subscription}.

-spec handle_call(term(), gen_server:from(), state()) -> {reply, {error, unknown_call}, state()}.
handle_call(_Request, _From, Subscription) ->
    {reply, {error, unknown_call}, Subscription}.

-spec handle_cast(term(), state()) -> {noreply, state()}.
handle_cast(publish, Subscription) ->
    ok = barrel_p2p_entries:set(Subscription, own_entries()),
    {noreply, Subscription};
handle_cast(Message, Subscription) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, Subscription}.

-spec handle_info(term(), state()) -> {noreply, state()}.
handle_info({barrel_p2p_entries, _Update}, Subscription) ->
    ok = barrel_p2p_entries:ack(Subscription),
    {noreply, Subscription};
handle_info(Message, Subscription) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, Subscription}.

own_entries() ->
    [{0, lookup(node())}].
