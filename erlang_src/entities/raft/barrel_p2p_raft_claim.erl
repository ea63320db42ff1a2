%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Refuses entities that were renamed, because all their keys would look new.
%%%
%%% A Raft group notes the module and the application of each kind of entities. A kind without states
%%% counts as renamed if the group has states of another one that no node has run beside it, and that had
%%% the same module, or a module that has left the same application.
%%%
%%% The first load checks that. So does a helper of the entities' host, in order that the node is unready
%%% also without requests. It sends the host `{barrel_p2p_raft_claim, granted}'.
-module(barrel_p2p_raft_claim).
-behaviour(gen_server).

%% API
-export([start_link/1, renew/1, ensure/1, refusals/1]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-export_type([owner/0]).

-type owner() :: {module(), {ok, Application :: atom()} | undefined}.
-type spec() :: barrel_p2p_entity_spec:spec().
-type result() :: ok | {error, barrel_p2p_raft:reason()}.
-type state() :: {spec(), Refusals :: non_neg_integer()}.

-define(POLL_MS, 50).
-define(RETRY_MS, 1000).

%% @doc Runs in the host of entities with a Raft store.
-spec start_link(spec()) -> gen_server:start_ret().
start_link(Spec) ->
    gen_server:start_link(?MODULE, Spec, []).

%% @doc Repeats the claim, for the successor of a group.
-spec renew(pid()) -> ok.
renew(Pid) ->
    Pid ! claim,
    ok.

%% @doc Checks that local entities may load their keys. Runs in the caller.
-spec ensure(barrel_p2p_entity:name()) -> result().
ensure(Entities) ->
    case {barrel_p2p_entity_spec:find(Entities), barrel_p2p_rows:get(?MODULE, Entities)} of
        {#{pid := Host}, {Host, _Group, ok}} -> ok;
        {#{store := {raft, _}} = Spec, _} -> claim(Spec);
        _ -> ok
    end.

%% @doc Returns why running entities of a group are refused.
-spec refusals(barrel_p2p_raft:name()) -> [barrel_p2p_raft:reason()].
refusals(Group) ->
    Claims = barrel_p2p_rows:list(?MODULE),
    [Reason || {_, {Host, Of, {error, Reason}}} <- Claims, Of =:= Group, is_process_alive(Host)].

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init(spec()) -> {ok, state()}.
init(Spec) ->
    ok = renew(self()),
    {ok, {Spec, 0}}.

-spec handle_call(term(), gen_server:from(), state()) -> {reply, {error, unknown_call}, state()}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), state()) -> {noreply, state()}.
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), state()) -> {noreply, state()}.
handle_info(claim, {#{store := {raft, Group}} = Spec, _} = State) ->
    HasRoute = barrel_p2p_raft_local:route(Group) =/= undefined,
    case HasRoute orelse barrel_p2p_raft_local:get(Group, last_status) =:= ok of
        true -> {noreply, handle_result(claim(Spec), State)};
        false -> {noreply, repeat_after(?POLL_MS, State)}
    end;
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

handle_result(ok, {#{pid := Host} = Spec, _}) ->
    Host ! {?MODULE, granted},
    {Spec, 0};
handle_result({error, {entities_renamed, _, _} = Reason}, {Spec, Refusals}) ->
    ok = report_refusal(Refusals, Reason),
    repeat_after(?RETRY_MS, {Spec, Refusals + 1});
handle_result({error, _}, State) ->
    repeat_after(?RETRY_MS, State).

repeat_after(Ms, State) ->
    _ = erlang:send_after(Ms, self(), claim),
    State.

%% At the first refusal, the other entities may be the next child of the supervisor.
report_refusal(1, Reason) ->
    {Cause, Remedy} = barrel_p2p_raft_text:explain(Reason),
    barrel_p2p_log:report(error, "entities refuse their requests", #{cause => Cause, remedy => Remedy});
report_refusal(_Earlier, _Reason) ->
    ok.

%%%===================================================================
%%% The rule
%%%===================================================================

claim(#{name := Name, module := Module, store := {raft, Group}, pid := Host}) ->
    Owner = {Module, application:get_application(Module)},
    Beside = [Local || {Local, _Spec} <- barrel_p2p_entity_spec:list(), Local =/= Name],
    case barrel_p2p_raft_client:request(Group, {claim, Name, Owner, Beside}) of
        {ok, {ok, Others}} ->
            Result =
                case [Other || {Other, Theirs} <- Others, is_same_code(Theirs, Owner)] of
                    [] -> ok;
                    [Former | _] -> {error, {entities_renamed, Former, Name}}
                end,
            ok = barrel_p2p_rows:put(?MODULE, Name, {Host, Group, Result}),
            Result;
        {error, _} = Error ->
            Error
    end.

%% A table from the backup of an older release has no owner until its entities have run.
is_same_code(unknown, _Own) -> true;
is_same_code({Module, _}, {Module, _}) -> true;
is_same_code({Module, Application}, {_, Application}) -> not barrel_p2p_callback:exists(Module, init, 2);
is_same_code(_Theirs, _Own) -> false.
