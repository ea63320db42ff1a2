%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The other members that a majority counts: those of {@link barrel_p2p_directory}, and the <em>absent</em> ones.
%%% Only <em>voters</em> count. Their names decide, because a node knows no more of a member that it has never reached.
%%%
%%% A member is absent if it was in the directory when that was lost, by a restart of the gossip node or the VM, and has
%%% not been reported since. It may be cut off, or it may have left meanwhile. A <em>witness</em> knows which: a member
%%% that has run since before the loss.
%%%
%%% The functions run in the caller. The {@link barrel_p2p_listeners} get `changed' after each change.
-module(barrel_p2p_remembered).

%% Reading
-export([is_voter/1, count/0, all/0, absent/0, revoked/0, absences/0, export/0, to_absence/1]).
%% Writing
-export([put/2, delete/1, handle_removal/2, add_revoked/1, mark_absent/0, import/1, add_unknown/1]).
-export([delete_absent/1, find_witness/1]).
%% Internal
-export([create_table/0]).

-export_type([row/0, absence/0, fate/0]).

%% Only the order of stamps has a meaning. Those of an earlier run are negative.
-type stamp() :: integer().
%% A loss that is `unknown' or `revoked' has no witness: the other members may have been shut out too,
%% or may have dropped a revoked one as well.
-type loss() :: {lost, stamp()} | {unknown, stamp()} | revoked.
%% Differs each time that a member becomes absent, except by a revocation.
-type absence() :: {node(), loss()}.
%% A member as the file has it.
-type row() :: {node(), Incarnation :: non_neg_integer(), FirstSeen :: stamp(), Loss :: integer()}.
%% Why a member is no longer in the directory. `unknown': it may still run.
-type fate() :: gone | unknown | {revoked, barrel_p2p_token:id()}.

%% The file has the kind of a loss as an offset of its stamp.
-define(UNWITNESSED, -(1 bsl 57)).
-define(REVOKED, -(1 bsl 58)).
%% {node(), Incarnation, FirstSeen :: stamp(), present | loss()}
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
    [Node || {Node, _, _, _} <- rows()].

%% @doc Returns the members that are absent because their token is revoked.
-spec revoked() -> [node()].
revoked() ->
    [Node || {Node, revoked} <- absences()].

%% @doc Returns the absent members.
-spec absent() -> [node()].
absent() ->
    [Node || {Node, _Lost} <- absences()].

%% @doc Returns the absent members with their losses.
-spec absences() -> [absence()].
absences() ->
    [{Node, Lost} || {Node, _, _, Lost} <- rows(), Lost =/= present].

%% @doc Returns the argument for {@link import/1} in the next run.
-spec export() -> [row()].
export() ->
    Rows = rows(),
    Now = stamp(),
    [
        {Node, Incarnation, First - Now - 1, encode_loss(Loss, Now) - Now - 1}
     || {Node, Incarnation, First, Loss} <- Rows
    ].

%% @doc Returns the absence that {@link import/1} makes of a row.
-spec to_absence(row()) -> absence().
to_absence({Node, _Incarnation, _First, Loss}) ->
    {Node, decode_loss(Loss)}.

encode_loss(present, Now) -> Now;
encode_loss({lost, Stamp}, Now) -> min(Stamp, Now);
encode_loss({unknown, Stamp}, _Now) -> ?UNWITNESSED + Stamp;
encode_loss(revoked, _Now) -> ?REVOKED.

decode_loss(Number) when Number =< ?REVOKED -> revoked;
decode_loss(Number) when Number < ?UNWITNESSED div 2 -> {unknown, Number - ?UNWITNESSED};
decode_loss(Number) -> {lost, Number}.

rows() ->
    barrel_p2p_ets:select(?TABLE, [{'_', [], ['$_']}]).

%%%===================================================================
%%% Writing
%%%===================================================================

%% @doc Records a member of the directory.
-spec put(node(), Incarnation :: non_neg_integer()) -> ok.
put(Node, Incarnation) ->
    case ets:lookup(?TABLE, Node) of
        [{_, Incarnation, _, present}] -> ok;
        [{_, Incarnation, First, _}] -> notify(ets:insert(?TABLE, {Node, Incarnation, First, present}));
        _ -> notify(is_voter(Node) andalso ets:insert(?TABLE, {Node, Incarnation, stamp(), present}))
    end.

%% @doc Removes a member.
-spec delete(node()) -> ok.
delete(Node) ->
    notify(ets:delete(?TABLE, Node)).

%% @doc Removes a member, unless the directory has it by now.
-spec delete_absent(node()) -> ok.
delete_absent(Node) ->
    Deleted = ets:select_delete(?TABLE, [{{Node, '_', '_', '$1'}, [{'=/=', '$1', present}], [true]}]),
    notify(Deleted > 0).

%% @doc Reports that a member is no longer in the directory. For a revoked voter, the listeners
%% get the cast `{revoked, Id, Node}'.
-spec handle_removal(node(), fate()) -> ok.
handle_removal(Node, gone) ->
    delete(Node);
handle_removal(Node, unknown) ->
    _ = ets:select_replace(?TABLE, [set_loss(Node, '=:=', {unknown, stamp()})]),
    notify(true);
handle_removal(Node, {revoked, Id}) ->
    IsVoter = ets:update_element(?TABLE, Node, {4, revoked}),
    ok = barrel_p2p_listeners:cast(?MODULE, {revoked, Id, Node}),
    notify(IsVoter).

%% @doc Counts a revoked voter, unless the directory has it.
-spec add_revoked(node()) -> ok.
add_revoked(Node) ->
    _ = ets:select_replace(?TABLE, [set_loss(Node, '=/=', revoked)]),
    add_absent({Node, 0, stamp(), revoked}).

set_loss(Node, ComparedToPresent, Loss) ->
    {{Node, '$1', '$2', '$3'}, [{ComparedToPresent, '$3', present}], [{{Node, '$1', '$2', {const, Loss}}}]}.

%% @doc Reports that the directory is lost.
-spec mark_absent() -> ok.
mark_absent() ->
    Loss = {lost, stamp()},
    Rows = [{Node, Incarnation, First, Loss} || {Node, Incarnation, First, present} <- rows()],
    notify(ets:insert(?TABLE, Rows)).

%% @doc Adds the members of an earlier run as absent ones, unless they are known.
-spec import([row()]) -> ok.
import(Rows) ->
    Decoded = [{Node, Incarnation, First, decode_loss(Loss)} || {Node, Incarnation, First, Loss} <- Rows],
    lists:foreach(fun add_absent/1, Decoded).

add_absent({Node, _, _, _} = Row) ->
    case Node =/= node() andalso is_voter(Node) of
        true ->
            _IsNew = ets:insert_new(?TABLE, Row),
            ok;
        false ->
            ok
    end.

%% @doc Counts a voter that only another node remembers.
-spec add_unknown(node()) -> ok.
add_unknown(Node) ->
    ok = add_absent({Node, 0, stamp(), {unknown, stamp()}}),
    notify(true).

%% @doc Returns the one of these members that this node has known longest, and the members that have
%% become absent since. They have left if that member does not count them either.
-spec find_witness(Synced :: [node()]) -> {node(), Absent :: [node(), ...]} | none.
find_witness(Synced) ->
    Known = [{First, Node} || Node <- Synced, {_, _, First, present} <- ets:lookup(?TABLE, Node)],
    {Since, Witness} = lists:min([{stamp(), node()} | Known]),
    case [Node || {Node, {_LostOrUnknown, Lost}} <- absences(), Since < Lost] of
        [] -> none;
        Absent -> {Witness, Absent}
    end.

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

stamp() ->
    erlang:unique_integer([positive, monotonic]).
