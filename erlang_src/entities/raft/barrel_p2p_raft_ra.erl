%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The requests to a server of `ra'. The functions run in the caller.
-module(barrel_p2p_raft_ra).

%% API
-export([command/4, pipeline/4, add_learner/2, remove/2, transfer/2, start_election/1]).
-export([replace_election_timeout/3]).
-export([read_log/1, await_log/1, read_content/2, is_confirmed_leader/1, query/3, call/3]).

-export_type([log/0, members/0]).

-type id() :: barrel_p2p_raft_disk:id().
%% Only a leader knows the `lag', in entries.
-type members() :: #{id() => #{votes := boolean(), lag := integer()}}.
%% What one server knows. `is_settled': the last change of its members is committed.
-type log() :: #{
    role := leader | follower | Other :: atom(),
    term := non_neg_integer(),
    leader := id() | undefined,
    last := {Term :: non_neg_integer(), Index :: non_neg_integer()},
    applied := non_neg_integer(),
    written := non_neg_integer(),
    members := members(),
    is_settled := boolean(),
    entities := #{barrel_p2p_entity:name() => pos_integer()},
    bytes := non_neg_integer()
}.

%% Less than a survey waits, so that a busy server differs from a silent node.
-define(REPLY_MS, 1500).
%% The positions of `conf' in the state of `ra_server_proc', and of `aten_poll_interval' in that.
-define(CONF, 2).
-define(POLL_INTERVAL, 13).

%% @doc Has a command applied in this term. After an error it may still take effect.
-spec command(id(), Term :: pos_integer(), barrel_p2p_raft_machine:command(), timeout()) ->
    {ok, Reply :: term()} | {error, term()}.
command(Leader, Term, Command, Timeout) ->
    case process_command(Leader, {Term, Command}, Timeout) of
        {ok, other_term, _Leader} -> {error, other_term};
        {ok, Reply, _Leader} -> {ok, Reply};
        {timeout, _Server} -> {error, timeout};
        {error, _} = Error -> Error
    end.

%% @doc Like {@link command/4} for several commands, which share the messages to the followers and the
%% syncs. Leaves a monitor and messages behind, so the caller must be a temporary process.
-spec pipeline(id(), Term :: pos_integer(), [barrel_p2p_raft_machine:command()], timeout()) ->
    {ok, Replies :: [term()]} | {error, term()}.
pipeline(Leader, Term, Commands, Timeout) ->
    Deadline = barrel_p2p_time:deadline(Timeout),
    Monitor = monitor(process, Leader),
    %% `ra' appends the commands with a low priority together, after the other messages in its mailbox.
    Send = fun({Number, Command}) -> ok = call(ra, pipeline_command, [Leader, {Term, Command}, Number, low]) end,
    lists:foreach(Send, lists:enumerate(Commands)),
    collect_replies(length(Commands), [], Monitor, Deadline).

%% @doc Proposes a member that votes once it has caught up. Like that of the next three functions,
%% the outcome shows only in later logs.
-spec add_learner(Leader :: id(), id()) -> ok.
add_learner(Leader, Id) ->
    Learner = #{id => Id, uid => barrel_p2p_raft_disk:uid(Id), membership => promotable},
    propose(add_member, [Leader, Learner, ?REPLY_MS]).

%% @doc Proposes to remove a member.
-spec remove(Leader :: id(), id()) -> ok.
remove(Leader, Id) ->
    propose(remove_member, [Leader, Id, ?REPLY_MS]).

%% @doc Asks another member to take the leadership.
-spec transfer(Leader :: id(), id()) -> ok.
transfer(Leader, Successor) ->
    propose(transfer_leadership, [Leader, Successor]).

%% @doc Makes a server a candidate.
-spec start_election(id()) -> ok.
start_election(Id) ->
    propose(trigger_election, [Id, ?REPLY_MS]).

%% @doc Changes the time from which a local server derives its election timeouts, without waiting.
%% `ra' has no call for that. A version whose state lacks `Before' at the known place stays as it is.
-spec replace_election_timeout(id(), Before :: pos_integer(), Ms :: pos_integer()) -> ok.
replace_election_timeout({Process, _Node}, Before, Ms) ->
    Replace = fun
        ({Role, State}) when element(?POLL_INTERVAL, element(?CONF, State)) =:= Before ->
            Conf = setelement(?POLL_INTERVAL, element(?CONF, State), Ms),
            {Role, setelement(?CONF, State, Conf)};
        (Unknown) ->
            Unknown
    end,
    try sys:replace_state(Process, Replace, 0) of
        _State -> ok
    catch
        exit:_ServerIsDownOrHasNotReplied -> ok
    end.

%% @doc Reads the state of a local server.
-spec read_log(id()) -> {ok, log()} | error.
read_log(Id) ->
    read_log(Id, ?REPLY_MS).

%% @doc Like {@link read_log/1}, but waits until a starting server has read its files.
-spec await_log(id()) -> {ok, log()} | error.
await_log(Id) ->
    read_log(Id, infinity).

read_log(Id, Timeout) ->
    inspect(Id, fun(Role, Server) -> {to_log(Role, Server), Server} end, Timeout).

%% @doc Copies the rows of a local server. `all' includes the entries of which it does not know
%% whether they are committed.
-spec read_content(id(), applied | all) ->
    {ok, #{tables := barrel_p2p_raft_machine:tables(), claims := [barrel_p2p_raft_machine:claim()]}} | error.
read_content(Id, Entries) ->
    Read = fun(_Role, Server) ->
        Applied = call(ra_aux, machine_state, [Server]),
        {State, Next} = lists:foldl(fun replay/2, {Applied, Server}, list_further(Entries, Server)),
        Tables = barrel_p2p_raft_machine:tables(State),
        {#{tables => Tables, claims => barrel_p2p_raft_machine:claims(State)}, Next}
    end,
    inspect(Id, Read, infinity).

%% @doc Whether a majority confirms that this server leads, and so has applied all acknowledged entries.
%% `ra' may pass the query to a leader of any release, which would crash in an unknown function.
-spec is_confirmed_leader(id()) -> boolean().
is_confirmed_leader(Id) ->
    call(ra, consistent_query, [Id, {erlang, is_map, []}, ?REPLY_MS]) =:= {ok, true, Id}.

%% @doc Applies a function to the state of a local server.
-spec query(id(), fun((barrel_p2p_raft_machine:state()) -> Result), timeout()) -> {ok, Result} | {error, timeout}.
query(Id, Read, Timeout) ->
    Inspect = fun(_Role, Server) -> {#{result => Read(call(ra_aux, machine_state, [Server]))}, Server} end,
    case inspect(Id, Inspect, Timeout) of
        {ok, #{result := Result}} -> {ok, Result};
        error -> {error, timeout}
    end.

%% @doc Calls a function of `ra'. xref and dialyzer run without it, also those of users, and would
%% report a direct call.
-spec call(module(), atom(), list()) -> term().
call(Module, Function, Arguments) ->
    apply(Module, Function, Arguments).

%%%===================================================================
%%% Internal
%%%===================================================================

process_command({_, Node} = Leader, Command, Timeout) when Node =:= node() ->
    call(ra, process_command, [Leader, Command, Timeout]);
process_command({_, Node} = Leader, Command, Timeout) ->
    Send = fun() -> call(ra, process_command, [Leader, Command, Timeout]) end,
    case barrel_p2p_remote:run(Node, Send, Timeout) of
        {ok, Result} -> Result;
        timeout -> {timeout, Leader};
        unreachable -> {error, nodedown}
    end.

collect_replies(0, Numbered, _Monitor, _Deadline) ->
    Replies = [Reply || {_Number, Reply} <- lists:keysort(1, Numbered)],
    case lists:member(other_term, Replies) of
        true -> {error, other_term};
        false -> {ok, Replies}
    end;
collect_replies(Missing, Numbered, Monitor, Deadline) ->
    receive
        {ra_event, _Server, {applied, More}} ->
            collect_replies(Missing - length(More), More ++ Numbered, Monitor, Deadline);
        {ra_event, _Server, {rejected, _NotLeader}} ->
            {error, not_leader};
        {'DOWN', Monitor, process, _, _} ->
            {error, noproc}
    after barrel_p2p_time:time_left(Deadline) ->
        {error, timeout}
    end.

propose(Function, Arguments) ->
    try call(ra, Function, Arguments) of
        _Result -> ok
    catch
        exit:_ServerIsDownOrBusy -> ok
    end.

inspect({Process, _Node}, Inspect, Timeout) ->
    try call(ra, aux_command, [{Process, node()}, {inspect, Inspect}, Timeout]) of
        #{} = Result -> {ok, Result};
        _Refusal -> error
    catch
        exit:_ServerIsDownOrBusy -> error
    end.

to_log(Role, Server) ->
    Overview = call(ra_aux, overview, [Server]),
    #{commit_index := Committed, cluster := Peers, cluster_index_term := {ChangedAt, _}} = Overview,
    #{log := #{last_written_index_term := {Written, _}}} = Overview,
    {LastIndex, LastTerm} = call(ra_aux, log_last_index_term, [Server]),
    (map_get(machine, Overview))#{
        role => Role,
        term => map_get(current_term, Overview),
        leader => maps:get(leader_id, Overview, undefined),
        last => {LastTerm, LastIndex},
        applied => map_get(last_applied, Overview),
        written => Written,
        members => maps:map(fun(_Id, Peer) -> to_member(Peer, Committed) end, Peers),
        is_settled => ChangedAt =< Committed
    }.

to_member(#{match_index := Matched} = Peer, Committed) ->
    Status = maps:get(voter_status, Peer, #{}),
    #{votes => maps:get(membership, Status, voter) =:= voter, lag => Committed - Matched}.

list_further(applied, _Server) ->
    [];
list_further(all, Server) ->
    Applied = call(ra_aux, last_applied, [Server]),
    {Last, _Term} = call(ra_aux, log_last_index_term, [Server]),
    lists:seq(Applied + 1, max(Applied, Last)).

replay(Index, {State, Server}) ->
    case call(ra_aux, log_fetch, [Index, Server]) of
        {{Term, _Meta, Command}, Next} ->
            Meta = #{index => Index, term => Term},
            {Changed, _Reply, _Effects} = barrel_p2p_raft_machine:apply(Meta, Command, State),
            {Changed, Next};
        {undefined, Next} ->
            {State, Next}
    end.
