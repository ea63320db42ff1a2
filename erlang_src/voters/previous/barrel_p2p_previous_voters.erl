%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The members that `quorum => majority' counts beside a node of the previous release.
%%%
%%% This process keeps {@link barrel_p2p_remembered} on disk once the cluster has used leases, and removes
%%% the absent members that have left. It waits for the disk, and has the name that the previous release sends to.
%%%
%%% After a restart or a key rotation, the remembered members that have not been seen again count as
%%% unreachable. That ends at a sync with a member that has kept running, or when this node has run
%%% for `departed_ttl_ms', added up over its restarts.
%%%
%%% A minority never becomes a majority by itself. Without a majority no voter expires, and
%%% {@link barrel_p2p_voter_admission} limits the new ones. A member with an expired token counts like an
%%% unreachable one, because a clock may be wrong. A node that is shut out keeps all voters.
-module(barrel_p2p_previous_voters).
-behaviour(gen_server).

%% API
-export([start_link/0, notify/1]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-record(state, {
    %% the directory whose file was read, and whether it had one
    dir :: binary() | undefined,
    has_file = false :: boolean(),
    %% `pausing' and `pending' last for ?WRITE_MS after a write; `pending' if another one must follow
    write = idle :: idle | pausing | pending,
    %% a failure has been logged, and no write has succeeded since
    logged = false :: boolean(),
    %% while members are absent: those that were up at the last check
    check :: [node()] | undefined,
    %% since when each absent member is absent, in monotonic milliseconds without downtime
    absent_since = #{} :: #{barrel_p2p_remembered:absence() => integer()},
    revoked = barrel_p2p_voter_revocation:new() :: barrel_p2p_voter_revocation:pending(),
    %% the last known key of each voter
    keys = #{} :: barrel_p2p_voter_files:keys(),
    %% when the ages on disk are next brought up to date
    save_at :: integer()
}).

-define(NAME, barrel_p2p_voters).
%% Limits the writes while many members join.
-define(WRITE_MS, 1000).
%% This node has the records of all members from a member that has been up for so long.
-define(CHECK_MS, 5000).
%% The most time that a kill takes from the age of an absent member.
-define(SAVE_MS, 60000).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?NAME}, ?MODULE, [], []).

%% @doc Passes a broadcast of another node to the process, if that runs.
-spec notify(Broadcast :: binary()) -> ok.
notify(Broadcast) ->
    gen_server:cast(?NAME, {broadcast, Broadcast}).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    ok = barrel_p2p_listeners:add(barrel_p2p_remembered, ?NAME),
    _ = process_flag(trap_exit, true),
    self() ! changed,
    {ok, read_file(#state{save_at = barrel_p2p_time:now_ms()})}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, {error, unknown_call}, #state{}}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast({broadcast, <<"replaced ", Bytes/binary>>}, #state{keys = Keys} = State) ->
    Former = sets:from_list([Key || <<Key:32/binary>> <= Bytes], [{version, 2}]),
    Replaced = [Node || {Node, Key} <- maps:to_list(Keys), sets:is_element(Key, Former)],
    lists:foreach(fun barrel_p2p_remembered:delete_absent/1, Replaced),
    {noreply, State};
handle_cast(admission_changed, State) ->
    handle_info(changed, State);
handle_cast({have_left, Nodes}, State) ->
    Returned = Nodes -- barrel_p2p_remembered:absent(),
    lists:foreach(fun barrel_p2p_remembered:delete/1, Nodes -- Returned),
    {noreply, State};
handle_cast({revoked, Id, Node}, #state{revoked = Pending} = State) ->
    {noreply, State#state{revoked = barrel_p2p_voter_revocation:add(Id, Node, Pending)}};
handle_cast({revocation, Stored}, #state{revoked = Pending} = State) ->
    handle_info(changed, State#state{revoked = barrel_p2p_voter_revocation:merge(Stored, Pending)});
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info(changed, #state{write = idle} = State) ->
    _ = erlang:send_after(?WRITE_MS, self(), resume),
    %% the admission depends on the voters, also on those without an entry
    ok = gen_server:cast(barrel_p2p_voter_roster, refresh),
    Read = read_file(State#state{write = pausing}),
    Written = write_file(update_keys(Read)),
    {noreply, schedule_check(Written)};
handle_info(changed, State) ->
    {noreply, read_file(State#state{write = pending})};
handle_info(resume, #state{write = pending} = State) ->
    handle_info(changed, State#state{write = idle});
handle_info(resume, State) ->
    %% `changed' can arrive before the directory has the key of the new member.
    case update_keys(State) of
        State -> {noreply, State#state{write = idle}};
        Changed -> handle_info(changed, Changed#state{write = idle})
    end;
handle_info(check, #state{check = Before} = State) when is_list(Before) ->
    Checked =
        case barrel_p2p_lifecycle:is_outside() of
            true -> State#state{absent_since = #{}};
            false -> remove_absent(lists:filter(fun barrel_p2p_directory:is_member/1, Before), State)
        end,
    {noreply, schedule_check(maybe_save_ages(Checked#state{check = undefined}))};
handle_info({has_revoked, Node, Ids}, #state{revoked = Pending} = State) ->
    Confirmed = barrel_p2p_voter_revocation:confirm(Node, Ids, Pending),
    {noreply, State#state{revoked = barrel_p2p_voter_revocation:advance(barrel_p2p_time:now_ms(), Confirmed)}};
handle_info(check, State) ->
    {noreply, State};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec terminate(term(), #state{}) -> ok.
terminate(_Reason, State) ->
    _ = write_file(update_keys(State)),
    ok.

%%%===================================================================
%%% Internal
%%%===================================================================

remove_absent(Synced, #state{revoked = Before} = State) ->
    ok = ask_witness(barrel_p2p_remembered:find_witness(Synced -- barrel_p2p_previous_roster:unadmitted())),
    Pending = barrel_p2p_voter_revocation:advance(barrel_p2p_time:now_ms(), Before),
    Expired = list_expired(barrel_p2p_voter_names:standing(), State),
    case uses_leases(State) of
        true ->
            Kept = barrel_p2p_voter_revocation:counted(Pending),
            lists:foreach(fun barrel_p2p_remembered:delete/1, Expired -- Kept),
            State#state{revoked = barrel_p2p_voter_revocation:poll(Pending)};
        false ->
            lists:foreach(fun barrel_p2p_remembered:delete/1, Expired),
            State#state{revoked = Pending}
    end.

list_expired(majority, State) ->
    Ttl = barrel_p2p_config:get(departed_ttl_ms),
    [Node || {Node, Age} <- ages(State), Age >= Ttl];
list_expired(_Standing, _State) ->
    [].

%% An absent voter whose key a member has is that member under its former name.
update_keys(#state{keys = Known} = State) ->
    Present = maps:from_list([{Node, Key} || {Node, #{key := Key}} <- barrel_p2p_directory:rows()]),
    Absent = maps:to_list(maps:without(maps:keys(Present), Known)),
    Renamed = [Node || {Node, Key} <- Absent, lists:member(Key, maps:values(Present))],
    lists:foreach(fun barrel_p2p_remembered:delete_absent/1, Renamed),
    State#state{keys = maps:with(barrel_p2p_remembered:all(), maps:merge(Known, Present))}.

%% A witness that was shut out, or is in a minority, counts voters that are not in its directory.
ask_witness(none) ->
    ok;
ask_witness({Witness, Absent}) ->
    _ = barrel_p2p_spawn:unlinked(fun() ->
        try barrel_p2p_remote:call(Witness, barrel_p2p_remembered, all, [], ?CHECK_MS) of
            %% its application has stopped
            [] -> ok;
            Counted -> gen_server:cast(?NAME, {have_left, Absent -- Counted})
        catch
            _:_NoAnswer -> ok
        end
    end),
    ok.

uses_leases(#state{has_file = HasFile}) ->
    HasFile orelse barrel_p2p_coordination:uses_leases() =/= never.

schedule_check(#state{check = undefined, absent_since = Known} = State) ->
    case barrel_p2p_remembered:absences() of
        [] ->
            State#state{absent_since = #{}, revoked = barrel_p2p_voter_revocation:new()};
        Absences ->
            _ = erlang:send_after(?CHECK_MS, self(), check),
            New = maps:from_keys(Absences, barrel_p2p_time:now_ms()),
            Since = maps:merge(New, maps:with(Absences, Known)),
            State#state{check = barrel_p2p_directory:members(), absent_since = Since}
    end;
schedule_check(State) ->
    State.

-spec ages(#state{}) -> [barrel_p2p_voter_files:age()].
ages(#state{absent_since = Known}) ->
    Now = barrel_p2p_time:now_ms(),
    Current = maps:with(barrel_p2p_remembered:absences(), Known),
    [{Node, Now - Since} || {{Node, _Lost}, Since} <- maps:to_list(Current)].

-spec maybe_save_ages(#state{}) -> #state{}.
maybe_save_ages(#state{save_at = At} = State) ->
    case barrel_p2p_time:now_ms() of
        Now when Now >= At ->
            self() ! changed,
            State#state{save_at = Now + ?SAVE_MS};
        _ ->
            State
    end.

%% A VM can get its name, and with it its directory, after the application has started.
read_file(#state{dir = Before} = State) ->
    case barrel_p2p_map_internal:dir() of
        Dir when Dir =:= Before; Dir =:= undefined ->
            State;
        Dir ->
            import(barrel_p2p_voter_files:read_members(Dir), State#state{dir = Dir})
    end.

%% A stored age applies only to its stored row: a member that this run has seen starts anew.
import({ok, Stored}, #state{absent_since = Known} = State) ->
    Rows = [Row || {_, _, _, _} = Row <- Stored],
    Ages = maps:from_list([Age || {_, _} = Age <- Stored]),
    ok = barrel_p2p_remembered:import(Rows),
    Unadmitted = lists:append([Nodes || #{unadmitted := Nodes} <- Stored]),
    Dropped = lists:append([Hashes || #{dropped := Hashes} <- Stored]),
    ok = barrel_p2p_previous_roster:restore([Node || {Node, _, _, _} <- Rows], Unadmitted, Dropped),
    Now = barrel_p2p_time:now_ms(),
    Absences = lists:map(fun barrel_p2p_remembered:to_absence/1, Rows),
    Since = [{Absence, Now - maps:get(Node, Ages, 0)} || {Node, _} = Absence <- Absences],
    Revocations = [Revocation || {_, _, _} = Revocation <- Stored],
    State#state{
        has_file = true,
        keys = lists:foldl(fun maps:merge/2, State#state.keys, [Keys || #{keys := Keys} <- Stored]),
        absent_since = maps:merge(maps:from_list(Since), Known),
        revoked = lists:foldl(fun barrel_p2p_voter_revocation:merge/2, State#state.revoked, Revocations)
    };
import({error, Reason}, State) when Reason =:= enoent; Reason =:= enotdir ->
    State#state{has_file = false};
import({error, Reason}, #state{dir = Dir} = State) ->
    log_failure(Reason, Dir),
    State#state{has_file = Reason =:= damaged}.

write_members(#state{dir = Dir} = State) ->
    Rows = barrel_p2p_remembered:export(),
    Revocations = barrel_p2p_voter_revocation:export(State#state.revoked),
    Others = #{
        keys => State#state.keys,
        unadmitted => barrel_p2p_previous_roster:unadmitted(),
        dropped => barrel_p2p_previous_roster:dropped()
    },
    barrel_p2p_voter_files:write_members(Dir, Rows ++ ages(State) ++ Revocations ++ [Others]).

write_file(#state{dir = Dir, logged = Logged} = State) ->
    IsWanted = Dir =/= undefined andalso uses_leases(State),
    case IsWanted andalso write_members(State) of
        false ->
            State;
        ok ->
            State#state{logged = false};
        %% the gossip node creates the directory, and reports if it cannot
        {error, enoent} ->
            State#state{write = pending};
        {error, _} when Logged ->
            State#state{write = pending};
        {error, Reason} ->
            log_failure(Reason, Dir),
            State#state{write = pending, logged = true}
    end.

log_failure(Reason, Dir) ->
    barrel_p2p_log:report(warning, "the members of a majority cannot be kept on disk", #{
        reason => Reason,
        directory => Dir,
        effect => <<"after a restart, a majority on this node counts only the members that it hears of">>,
        remedy => <<
            "make the directory readable and writable for this node, or set node_dir to another; "
            "a damaged file is replaced"
        >>
    }).
