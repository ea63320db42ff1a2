%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process that migrates the files of this node, and then records their format number. It waits
%%% for the disk.
%%%
%%% It runs before the processes that read those files. A VM can get its directory later, and a disk can
%%% refuse the migration, so a module whose file has had another form also calls {@link run/1} before it reads.
-module(barrel_p2p_data_migration).
-behaviour(gen_server).

%% API
-export([run/1, find_failure/0, describe/1]).
%% Internal
-export([start_link/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-export_type([failure/0]).

%% `blocks': a file has an earlier form, and its module waits.
-type failure() :: #{path := binary(), cause := term(), blocks := boolean()}.

%% The timer of the next attempt. The last failure is a row of the table with the name of this module.
-type state() :: reference() | undefined.

%% An operator who has made room waits for the node.
-define(RETRY_MS, 2000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Migrates a directory of maps if it needs that. After an error, which this process reports, the caller
%% must not read its file yet.
-spec run(Dir :: binary()) -> ok | barrel_p2p_data_changes:error().
run(Dir) ->
    gen_server:call(?MODULE, {run, Dir}, infinity).

%% @doc Returns why the last attempt has failed.
-spec find_failure() -> failure() | undefined.
find_failure() ->
    barrel_p2p_rows:get(?MODULE, failure).

%% @doc Returns the cause, the effect and the remedy of a failure.
-spec describe(failure()) -> #{cause | effect | remedy => unicode:chardata()}.
describe(#{cause := {_Code, Refusal}}) ->
    [Cause, Remedy] = string:split(Refusal, "; ", trailing),
    #{cause => Cause, effect => describe_effect(true), remedy => Remedy};
describe(#{path := Path, cause := Posix, blocks := Blocks}) ->
    #{
        cause => ["cannot use ", Path, ": ", file:format_error(Posix)],
        effect => describe_effect(Blocks),
        remedy =>
            "make room on the disk, or let the user of this node write the directory; "
            "the node tries again by itself"
    }.

describe_effect(true) -> "until then this node does not vote, and runs no Raft server";
describe_effect(false) -> "the node can read its files meanwhile".

%% @private
-spec start_link() -> gen_server:start_ret().
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, state()}.
init([]) ->
    ok = barrel_p2p_listeners:add(barrel_p2p_map_sup, ?MODULE),
    {ok, attempt_unasked(barrel_p2p_map_internal:dir(), undefined)}.

-spec handle_call(term(), gen_server:from(), state()) -> {reply, term(), state()}.
handle_call({run, Dir}, _From, Before) ->
    case attempt(Dir, Before) of
        {#{blocks := true, path := Path, cause := Cause}, Timer} -> {reply, {error, {Path, Cause}}, Timer};
        {_Readable, Timer} -> {reply, ok, Timer}
    end;
handle_call(_Request, _From, Timer) ->
    {reply, {error, unknown_call}, Timer}.

%% A new directory gets its number when the gossip node has created it. A VM that is no member may share its
%% directory with a running node, so it also waits until it has locked `stores.redb'.
-spec handle_cast(term(), state()) -> {noreply, state()}.
handle_cast(disk_changed, Timer) ->
    case barrel_p2p_map_sup:disk() of
        ok -> {noreply, attempt_unasked(barrel_p2p_map_internal:store_dir(), Timer)};
        {error, _} -> {noreply, Timer}
    end;
handle_cast(Message, Timer) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, Timer}.

-spec handle_info(term(), state()) -> {noreply, state()}.
handle_info({retry, Dir}, _Expired) ->
    {noreply, attempt_unasked(Dir, undefined)};
handle_info(Message, Timer) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, Timer}.

%%%===================================================================
%%% Internal
%%%===================================================================

attempt_unasked(undefined, Timer) ->
    Timer;
attempt_unasked(Dir, Before) ->
    {_Result, Timer} = attempt(Dir, Before),
    Timer.

attempt(Dir, Timer) ->
    case migrate(Dir) of
        ok ->
            ok = barrel_p2p_rows:remove(?MODULE, failure),
            {ok, Timer};
        Failure ->
            ok = report_failure(Failure, find_failure()),
            ok = barrel_p2p_rows:put(?MODULE, failure, Failure),
            {Failure, ensure_timer(Dir, Timer)}
    end.

ensure_timer(Dir, undefined) -> erlang:send_after(?RETRY_MS, self(), {retry, Dir});
ensure_timer(_Dir, Timer) -> Timer.

migrate(Dir) ->
    Current = barrel_p2p_data_format:current(),
    Needed = barrel_p2p_data_changes:find_needed(Dir),
    case barrel_p2p_data_format:read(Dir) of
        {ok, Current} ->
            apply_changes(Needed, [], Dir);
        {ok, _Earlier} ->
            apply_changes(Needed, list_last_changes(Dir), Dir);
        {error, Absent} when Absent =:= enoent; Absent =:= enotdir ->
            apply_changes(Needed, list_last_changes(Dir), Dir);
        {error, Cause} ->
            #{path => barrel_p2p_data_format:file(Dir), cause => Cause, blocks => Needed =/= []};
        {refused, Refusal} ->
            #{path => barrel_p2p_data_format:file(Dir), cause => Refusal, blocks => true}
    end.

%% A directory without `stores.redb' gets no number: it is new, or meant to be read-only.
list_last_changes(Dir) ->
    Number = {write, barrel_p2p_data_format:file(Dir), fun(_FileId) -> barrel_p2p_data_format:encode() end},
    case filelib:is_regular(filename:join(Dir, "stores.redb"), prim_file) of
        true -> barrel_p2p_data_changes:find_missing_mark(Dir) ++ [Number];
        false -> []
    end.

apply_changes(Needed, Last, Dir) ->
    case barrel_p2p_data_changes:apply_all(Needed ++ barrel_p2p_data_changes:find_unused(Dir) ++ Last) of
        ok -> report_success(Needed, Dir);
        {error, {Path, Cause}} -> #{path => Path, cause => Cause, blocks => Needed =/= []}
    end.

report_success([], _Dir) ->
    ok;
report_success(_Needed, Dir) ->
    Details = #{directory => Dir, format => barrel_p2p_data_format:current()},
    barrel_p2p_log:report(notice, "the files of this node are migrated", Details).

report_failure(Same, Same) ->
    ok;
report_failure(#{blocks := Blocks} = Failure, _Before) ->
    Details = maps:map(fun(_Key, Text) -> barrel_p2p_text:joined(Text) end, describe(Failure)),
    barrel_p2p_log:report(choose_level(Blocks), "the files of this node cannot be migrated", Details).

choose_level(true) -> error;
choose_level(false) -> warning.
