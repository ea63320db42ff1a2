%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The names of the other members that match the key `voters': those of {@link barrel_p2p_directory}, and the
%%% <em>absent</em> ones. The agreed voters are not copied here.
%%%
%%% A member is absent if the directory lacks it although it may still run: the gossip node has restarted and has not
%%% reported it since, or its {@type fate()} is `unknown'.
%%%
%%% The functions run in the caller. The {@link barrel_p2p_listeners} get `changed' after each change.
-module(barrel_p2p_remembered).

%% Reading
-export([is_voter/1, count/0, all/0, absent/0]).
%% Writing
-export([put/2, delete/1, handle_removal/2, mark_absent/0, delete_absent/0]).
%% Internal
-export([create_table/0]).

-export_type([fate/0]).

%% Why a member is no longer in the directory. `unknown': it may still run.
-type fate() :: gone | unknown.

%% {node(), Incarnation | absent}
-define(TABLE, ?MODULE).
-define(VOTERS, {?MODULE, voters}).

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Whether a name matches the key `voters', as it was when the application started.
-spec is_voter(node() | binary()) -> boolean().
is_voter(Node) when is_atom(Node) ->
    is_voter(atom_to_binary(Node));
is_voter(Name) ->
    case persistent_term:get(?VOTERS, all) of
        all -> true;
        Pattern -> re:run(Name, Pattern, [{capture, none}]) =:= match
    end.

%% @doc Returns the number of members, without this node.
-spec count() -> non_neg_integer().
count() ->
    barrel_p2p_ets:size(?TABLE).

%% @doc Returns these members.
-spec all() -> [node()].
all() ->
    [Node || {Node, _} <- rows()].

%% @doc Returns the absent members.
-spec absent() -> [node()].
absent() ->
    [Node || {Node, absent} <- rows()].

rows() ->
    barrel_p2p_ets:select(?TABLE, [{'_', [], ['$_']}]).

%%%===================================================================
%%% Writing
%%%===================================================================

%% @doc Records a member of the directory.
-spec put(node(), Incarnation :: non_neg_integer()) -> ok.
put(Node, Incarnation) ->
    case ets:lookup(?TABLE, Node) of
        [{_, Incarnation}] -> ok;
        _ -> notify(is_voter(Node) andalso ets:insert(?TABLE, {Node, Incarnation}))
    end.

%% @doc Removes a member.
-spec delete(node()) -> ok.
delete(Node) ->
    notify(ets:delete(?TABLE, Node)).

%% @doc Removes the absent members.
-spec delete_absent() -> ok.
delete_absent() ->
    Deleted = ets:select_delete(?TABLE, [{{'_', absent}, [], [true]}]),
    notify(Deleted > 0).

%% @doc Reports that a member is no longer in the directory.
-spec handle_removal(node(), fate()) -> ok.
handle_removal(Node, gone) ->
    delete(Node);
handle_removal(Node, unknown) ->
    _IsCounted = ets:update_element(?TABLE, Node, {2, absent}),
    notify(true).

%% @doc Reports that the directory is lost.
-spec mark_absent() -> ok.
mark_absent() ->
    notify(ets:insert(?TABLE, [{Node, absent} || Node <- all()])).

%% @private The owner of the directory's table calls this.
-spec create_table() -> ok.
create_table() ->
    ?TABLE = ets:new(?TABLE, [named_table, public, {read_concurrency, true}]),
    persistent_term:put(?VOTERS, compile_pattern(barrel_p2p_config:get(voters))).

compile_pattern(<<"*@*">>) ->
    all;
compile_pattern(Pattern) ->
    Literals = [[io_lib:format("\\x~2.16.0b", [Byte]) || <<Byte>> <= Part] || Part <- binary:split(Pattern, <<"*">>, [global])],
    {ok, Compiled} = re:compile(["\\A", lists:join(".*", Literals), "\\z"]),
    Compiled.

notify(false) ->
    ok;
notify(true) ->
    barrel_p2p_listeners:send(?MODULE, changed).
