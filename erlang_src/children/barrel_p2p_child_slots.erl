%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The table of the local slots: their lives, runners, handed-over states and failures.
%%%
%%% Each fact has its own functions, which behave like those of {@link barrel_p2p_rows}. An `init_' function
%%% writes a fact unless it exists, and returns it. A server that restarts finds all facts, so no child stops.
-module(barrel_p2p_child_slots).

%% API
-export([slot/2, name/1, describe/2, is_held/1, held/0, exists/0]).
%% Facts
-export([get_life/1, list_lives/0, update_life/3]).
-export([get_runner/1, list_runners/0, register_runner/2, replace_runner/3, remove_runner/2]).
-export([get_state/1, list_states/0, set_state/2, remove_state/1, remove_state/2]).
-export([get_writer/1, init_writer/2, remove_writer/1]).
-export([get_holders/1, list_holders/0, set_holders/2, remove_holders/1]).
-export([get_failure/1, list_failures/0, set_failure/2, replace_failure/3, remove_failure/1, remove_failure/2]).
-export([get_loss/1, list_losses/0, set_loss/2, remove_loss/2]).
-export([get_loss_handler/1, set_loss_handler/2]).
-export([claim_log_entry/3]).
-export([has_parent/1, register_parent/1, remove_parent/1]).
-export([get_default/1, register_default/2]).
-export([get_drain/0, set_drain/1]).
-export([get_first_member/0, init_first_member/1]).
-export([get_last_transfer/0, set_last_transfer/1]).
-export([get_newcomer/0, set_newcomer/1]).
-export([get_awake/0, set_awake/1]).

-export_type([set/0, slot/0, name/0]).

%% The slots of one child specification.
-type set() :: barrel_p2p:child_set().
%% The digest of the set, and the partition. That of a singleton is 0.
-type slot() :: {Digest :: binary(), Index :: non_neg_integer()}.
%% A set as its user names it. The default ring is `default'.
-type name() :: {singleton | ring, Name :: term()}.

-define(TABLE, ?MODULE).

%% @doc Returns the slot of a partition or a singleton.
-spec slot(set(), Index :: non_neg_integer()) -> slot().
slot(Set, Index) ->
    {erlang:md5(barrel_p2p_canonical:encode(Set)), Index}.

%% @doc Returns the name of a set.
-spec name(set()) -> name().
name({singleton, Name}) -> {singleton, Name};
name({ring, Name, _Size}) -> {ring, Name};
name({default, _Tag, _Size}) -> {ring, default}.

%% @doc Returns a text for logs and findings.
-spec describe(set(), Index :: non_neg_integer()) -> binary().
describe({singleton, Name}, _Index) -> format("singleton ~ts", [format_name(Name)]);
describe({ring, Name, _Size}, Partition) -> format("partition ~b of ring ~ts", [Partition, format_name(Name)]);
describe({default, _Tag, _Size}, Partition) -> format("partition ~b of the default ring", [Partition]).

format_name(Name) ->
    barrel_p2p_text:term(barrel_p2p_redact:term(Name), 160).

format(Format, Arguments) ->
    unicode:characters_to_binary(io_lib:format(Format, Arguments, [{chars_limit, 200}])).

%% @doc Whether this node holds the tenure of a slot.
-spec is_held(slot()) -> boolean().
is_held(Slot) ->
    case get_life(Slot) of
        undefined -> false;
        Life -> holds_tenure(Life)
    end.

%% @doc Returns the set of each tenure that this node holds.
-spec held() -> [set()].
held() ->
    [barrel_p2p_child_slot_life:set(Life) || {_, Life} <- list_lives(), holds_tenure(Life)].

holds_tenure(Life) ->
    case barrel_p2p_child_slot_life:tenure(Life) of
        #{phase := held} -> true;
        _ -> false
    end.

%% @doc Whether the application runs.
-spec exists() -> boolean().
exists() ->
    ets:whereis(?TABLE) =/= undefined.

%%% The state machine of each slot that is not idle

-spec get_life(slot()) -> barrel_p2p_child_slot_life:life() | undefined.
get_life(Slot) ->
    barrel_p2p_rows:get(?TABLE, {life, Slot}).

-spec list_lives() -> [{slot(), barrel_p2p_child_slot_life:life()}].
list_lives() ->
    list(life).

%% @doc Also tells a named ring which of its partitions are held.
-spec update_life(slot(), Before :: barrel_p2p_child_slot_life:life(), barrel_p2p_child_slot_life:life()) -> ok.
update_life({_, Index} = Slot, Before, Life) ->
    case {holds_tenure(Before), holds_tenure(Life)} of
        {false, true} -> set_held(barrel_p2p_child_slot_life:set(Life), Index, true);
        {true, false} -> set_held(barrel_p2p_child_slot_life:set(Before), Index, false);
        _Unchanged -> ok
    end,
    case barrel_p2p_child_slot_life:is_idle(Life) of
        true -> barrel_p2p_rows:remove(?TABLE, {life, Slot});
        false -> barrel_p2p_rows:put(?TABLE, {life, Slot}, Life)
    end.

set_held({ring, Name, Size}, Partition, IsHeld) -> barrel_p2p_rings:set_held(Name, Size, Partition, IsHeld);
set_held(_Set, _Index, _IsHeld) -> ok.

%%% The last report of each runner

-spec get_runner(slot()) -> barrel_p2p_child_slot_life:report() | undefined.
get_runner(Slot) ->
    barrel_p2p_rows:get(?TABLE, {runner, Slot}).

-spec list_runners() -> [{slot(), barrel_p2p_child_slot_life:report()}].
list_runners() ->
    list(runner).

-spec register_runner(slot(), barrel_p2p_child_slot_life:report()) -> barrel_p2p_rows:registration().
register_runner(Slot, Runner) ->
    barrel_p2p_rows:register(?TABLE, {runner, Slot}, Runner).

-spec replace_runner(slot(), Old :: barrel_p2p_child_slot_life:report(), New :: barrel_p2p_child_slot_life:report()) ->
    ok.
replace_runner(Slot, Old, New) ->
    barrel_p2p_rows:replace(?TABLE, {runner, Slot}, Old, New).

-spec remove_runner(slot(), Expected :: barrel_p2p_child_slot_life:report()) -> ok.
remove_runner(Slot, Expected) ->
    barrel_p2p_rows:remove(?TABLE, {runner, Slot}, Expected).

%%% The states that children have handed over

-spec get_state(slot()) -> barrel_p2p_child_kept_state:kept().
get_state(Slot) ->
    barrel_p2p_rows:get(?TABLE, {state, Slot}).

-spec list_states() -> [{slot(), barrel_p2p_child_kept_state:kept()}].
list_states() ->
    list(state).

-spec set_state(slot(), barrel_p2p_child_kept_state:kept()) -> ok.
set_state(Slot, State) ->
    barrel_p2p_rows:put(?TABLE, {state, Slot}, State).

-spec remove_state(slot()) -> ok.
remove_state(Slot) ->
    barrel_p2p_rows:remove(?TABLE, {state, Slot}).

-spec remove_state(slot(), Expected :: barrel_p2p_child_kept_state:kept()) -> ok.
remove_state(Slot, Expected) ->
    barrel_p2p_rows:remove(?TABLE, {state, Slot}, Expected).

%%% The process that has handed over the state of a slot

-spec get_writer(slot()) -> pid() | undefined.
get_writer(Slot) ->
    barrel_p2p_rows:get(?TABLE, {writer, Slot}).

-spec init_writer(slot(), pid()) -> pid() | undefined.
init_writer(Slot, Writer) ->
    barrel_p2p_rows:put_new(?TABLE, {writer, Slot}, Writer).

-spec remove_writer(slot()) -> ok.
remove_writer(Slot) ->
    barrel_p2p_rows:remove(?TABLE, {writer, Slot}).

%%% The other nodes that hold the tenure of a slot

-spec get_holders(slot()) -> [node()] | undefined.
get_holders(Slot) ->
    barrel_p2p_rows:get(?TABLE, {holders, Slot}).

-spec list_holders() -> [{slot(), [node()]}].
list_holders() ->
    list(holders).

-spec set_holders(slot(), [node()]) -> ok.
set_holders(Slot, Holders) ->
    barrel_p2p_rows:put(?TABLE, {holders, Slot}, Holders).

-spec remove_holders(slot()) -> ok.
remove_holders(Slot) ->
    barrel_p2p_rows:remove(?TABLE, {holders, Slot}).

%%% The last failure of each child

-spec get_failure(slot()) -> barrel_p2p_child_failures:failure() | undefined.
get_failure(Slot) ->
    barrel_p2p_rows:get(?TABLE, {failure, Slot}).

-spec list_failures() -> [{slot(), barrel_p2p_child_failures:failure()}].
list_failures() ->
    list(failure).

-spec set_failure(slot(), barrel_p2p_child_failures:failure()) -> ok.
set_failure(Slot, Failure) ->
    barrel_p2p_rows:put(?TABLE, {failure, Slot}, Failure).

-spec replace_failure(slot(), Old :: barrel_p2p_child_failures:failure(), New :: barrel_p2p_child_failures:failure()) ->
    ok.
replace_failure(Slot, Old, New) ->
    barrel_p2p_rows:replace(?TABLE, {failure, Slot}, Old, New).

-spec remove_failure(slot()) -> ok.
remove_failure(Slot) ->
    barrel_p2p_rows:remove(?TABLE, {failure, Slot}).

-spec remove_failure(slot(), Expected :: barrel_p2p_child_failures:failure()) -> ok.
remove_failure(Slot, Expected) ->
    barrel_p2p_rows:remove(?TABLE, {failure, Slot}, Expected).

%%% The last lost state of each slot

-spec get_loss(slot()) -> barrel_p2p_child_losses:loss() | undefined.
get_loss(Slot) ->
    barrel_p2p_rows:get(?TABLE, {loss, Slot}).

-spec list_losses() -> [{slot(), barrel_p2p_child_losses:loss()}].
list_losses() ->
    list(loss).

-spec set_loss(slot(), barrel_p2p_child_losses:loss()) -> ok.
set_loss(Slot, Loss) ->
    barrel_p2p_rows:put(?TABLE, {loss, Slot}, Loss).

-spec remove_loss(slot(), Expected :: barrel_p2p_child_losses:loss()) -> ok.
remove_loss(Slot, Expected) ->
    barrel_p2p_rows:remove(?TABLE, {loss, Slot}, Expected).

%%% The function that is asked before a state of a ring counts as lost

-spec get_loss_handler(Ring :: term()) -> barrel_p2p_child_losses:handler() | undefined.
get_loss_handler(Ring) ->
    barrel_p2p_rows:get(?TABLE, {loss_handler, Ring}).

-spec set_loss_handler(Ring :: term(), barrel_p2p_child_losses:handler() | undefined) -> ok.
set_loss_handler(Ring, LossHandler) ->
    barrel_p2p_rows:put(?TABLE, {loss_handler, Ring}, LossHandler).

%%% The recent log entries about each set

%% @doc Returns `true' for only one caller in this time.
-spec claim_log_entry(set(), Subject :: atom(), Ms :: pos_integer()) -> boolean().
claim_log_entry(Set, Subject, Ms) ->
    Key = {log_entry, {Set, Subject}},
    Claim = make_ref(),
    case barrel_p2p_rows:put_new(?TABLE, Key, Claim) of
        Claim ->
            {ok, _} = timer:apply_after(Ms, barrel_p2p_rows, remove, [?TABLE, Key, Claim]),
            true;
        _Other ->
            false
    end.

%%% The process of each singleton and ring

-spec has_parent(slot()) -> boolean().
has_parent({Digest, _Index}) ->
    case barrel_p2p_rows:get(?TABLE, {parent, Digest}) of
        #{pid := Pid} -> is_process_alive(Pid);
        undefined -> false
    end.

-spec register_parent(set()) -> barrel_p2p_rows:registration().
register_parent(Set) ->
    {Digest, _} = slot(Set, 0),
    barrel_p2p_rows:register(?TABLE, {parent, Digest}, #{}).

-spec remove_parent(set()) -> ok.
remove_parent(Set) ->
    {Digest, _} = slot(Set, 0),
    barrel_p2p_rows:remove(?TABLE, {parent, Digest}, #{pid => self()}).

%%% The parents of the children on the default ring. That of `calls' gets the calls

-spec get_default(Tag :: calls | {module(), atom(), non_neg_integer()}) ->
    #{pid => pid(), tag => term()} | undefined.
get_default(Tag) ->
    barrel_p2p_rows:get(?TABLE, {default, Tag}).

-spec register_default(Tag :: calls | {module(), atom(), non_neg_integer()}, #{pid => pid(), tag => term()}) ->
    barrel_p2p_rows:registration().
register_default(Tag, Default) ->
    barrel_p2p_rows:register(?TABLE, {default, Tag}, Default).

%%% The last drain

-spec get_drain() -> barrel_p2p_child_pending:drain() | undefined.
get_drain() ->
    barrel_p2p_rows:get(?TABLE, drain).

-spec set_drain(barrel_p2p_child_pending:drain()) -> ok.
set_drain(Drain) ->
    barrel_p2p_rows:put(?TABLE, drain, Drain).

%%% When this node first saw a member

-spec get_first_member() -> integer() | undefined.
get_first_member() ->
    barrel_p2p_rows:get(?TABLE, first_member).

-spec init_first_member(integer()) -> integer() | undefined.
init_first_member(Ms) ->
    barrel_p2p_rows:put_new(?TABLE, first_member, Ms).

%%% When this node last sent a piece of a state

-spec get_last_transfer() -> integer() | undefined.
get_last_transfer() ->
    barrel_p2p_rows:get(?TABLE, last_transfer).

-spec set_last_transfer(integer()) -> ok.
set_last_transfer(Ms) ->
    barrel_p2p_rows:put(?TABLE, last_transfer, Ms).

%%% The members that this node met before its contacts

-spec get_newcomer() -> barrel_p2p_child_newcomer:state() | undefined.
get_newcomer() ->
    barrel_p2p_rows:get(?TABLE, newcomer).

-spec set_newcomer(barrel_p2p_child_newcomer:state()) -> ok.
set_newcomer(Newcomer) ->
    barrel_p2p_rows:put(?TABLE, newcomer, Newcomer).

%%% The last sign that this VM was running

-spec get_awake() -> barrel_p2p_child_pause:awake() | undefined.
get_awake() ->
    barrel_p2p_rows:get(?TABLE, awake).

-spec set_awake(barrel_p2p_child_pause:awake() | undefined) -> ok.
set_awake(Awake) ->
    barrel_p2p_rows:put(?TABLE, awake, Awake).

list(Fact) ->
    barrel_p2p_ets:select(?TABLE, [{{{Fact, '$1'}, '$2'}, [], [{{'$1', '$2'}}]}]).
