%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Admin commands for the keys of other nodes and the identity of this one. Runs in the command's process.
-module(barrel_p2p_admin_trust).

%% Commands
-export([trust_list/2, trust_add/2, trust_accept/2, trust_remove/2, trust_prune/2, identity_show/2, identity_rotate/2]).

%% Internal: runs in a process for each node
-export([answer_by_exit/3]).

%% Concurrent calls to members. Each may have to open a connection.
-define(MAX_CONCURRENT_CALLS, 32).
-define(PRUNE_DAYS, 30).
-define(DAY, 86400).

%%%===================================================================
%%% Keys of other nodes
%%%===================================================================

-spec trust_list([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
trust_list([], _) ->
    {ok, [
        #{
            node => Name,
            fingerprint => Fingerprint,
            added => barrel_p2p_admin_text:date(Added),
            last_seen => barrel_p2p_admin_text:date(Seen),
            origin => Origin,
            written => IsWritten
        }
     || #{
            name := Name,
            fingerprint := Fingerprint,
            added_at := Added,
            last_seen := Seen,
            origin := Origin,
            written := IsWritten
        } <- barrel_p2p_dist_keys:list_pins()
    ]}.

-spec trust_add([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
trust_add([Name, Key], Timeout) ->
    trust_add([Name, Key, #{}], Timeout);
trust_add([Name, Value, Options], _) ->
    case resolve_key(Name, Value, Options) of
        {ok, Key} ->
            case barrel_p2p_dist_keys:store_key(Name, Key) of
                ok -> {ok, #{node => Name, fingerprint => barrel_p2p_admin_text:fingerprint(Key)}};
                {error, Reason} -> {error, ["the key was not stored: ", format_error(Name, Reason)]}
            end;
        {error, _} = Error ->
            Error
    end.

%% @doc Like `trust_add/2'. With `all' it stores the key on every member.
-spec trust_accept([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
trust_accept([Name, Value, #{all := true} = Options], Timeout) ->
    case resolve_key(Name, Value, Options) of
        {ok, Key} ->
            Others = [Node || {Node, _} <- barrel_p2p_directory:rows(), atom_to_binary(Node) =/= Name],
            Store = fun(Node, Ms) ->
                barrel_p2p_remote:call(Node, barrel_p2p_dist_keys, store_key, [Name, Key], Ms)
            end,
            Answers = call_each([node() | lists:sort(Others)], Store, Timeout),
            Answer = #{
                node => Name,
                fingerprint => barrel_p2p_admin_text:fingerprint(Key),
                accepted => [Node || {Node, {ok, ok}} <- Answers],
                refused => [refusal(Node, format_error(Name, Reason)) || {Node, {ok, {error, Reason}}} <- Answers],
                no_answer => [Node || {Node, error} <- Answers]
            },
            case Answer of
                #{refused := [], no_answer := []} -> {ok, Answer};
                _ -> {failed, Answer}
            end;
        {error, _} = Error ->
            Error
    end;
trust_accept(Arguments, Timeout) ->
    trust_add(Arguments, Timeout).

refusal(Node, Why) ->
    unicode:characters_to_binary([atom_to_binary(Node), ": ", Why]).

%% Calls a function on each node with limited concurrency. `Timeout' covers all calls together.
call_each(Nodes, Call, Timeout) ->
    Deadline = erlang:monotonic_time(millisecond) + Timeout,
    {Now, Later} = lists:split(min(?MAX_CONCURRENT_CALLS, length(Nodes)), Nodes),
    call_each([start_call(Node, Call, Deadline) || Node <- Now], Later, Call, Deadline).

call_each([], [], _Call, _Deadline) ->
    [];
call_each([{Node, Pid, Monitor} | Running], Later, Call, Deadline) ->
    Answer =
        receive
            {'DOWN', Monitor, process, Pid, {answer, Result}} -> {ok, Result};
            {'DOWN', Monitor, process, Pid, _} -> error
        end,
    case Later of
        [Next | Rest] -> [{Node, Answer} | call_each(Running ++ [start_call(Next, Call, Deadline)], Rest, Call, Deadline)];
        [] -> [{Node, Answer} | call_each(Running, [], Call, Deadline)]
    end.

start_call(Node, Call, Deadline) ->
    {Pid, Monitor} = spawn_monitor(?MODULE, answer_by_exit, [Node, Call, Deadline]),
    {Node, Pid, Monitor}.

%% @private Returns the result as the exit reason, so one monitor reports both results and failures.
-spec answer_by_exit(node(), fun((node(), timeout()) -> term()), Deadline :: integer()) -> no_return().
answer_by_exit(Node, Call, Deadline) ->
    Left = max(0, Deadline - erlang:monotonic_time(millisecond)),
    Answer =
        try
            {answer, Call(Node, Left)}
        catch
            _:_ -> no_answer
        end,
    exit(Answer).

-spec trust_remove([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
trust_remove([Name], _) ->
    case {barrel_p2p_dist_keys:lookup_key(Name), barrel_p2p_dist_keys:delete_key(Name)} of
        {{error, not_found}, _} -> {error, ["there is no key of ", Name]};
        {_, ok} -> {ok, #{node => Name}};
        {_, {error, Reason}} -> {error, io_lib:format("the key was not removed: ~0tp", [Reason])}
    end.

%% @doc Removes the pins of nodes that were not seen for `days' days. Keeps the keys that an operator placed, and
%% those of reachable members and linked nodes.
-spec trust_prune([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
trust_prune([], Timeout) ->
    trust_prune([#{}], Timeout);
trust_prune([Options], _) ->
    Cutoff = erlang:system_time(second) - maps:get(days, Options, ?PRUNE_DAYS) * ?DAY,
    Present = barrel_p2p_dist_keys:present(),
    Old = [
        {Name, Seen}
     || #{name := Name, origin := tofu, written := true, last_seen := Seen} <- barrel_p2p_dist_keys:list_pins(),
        Seen =< Cutoff,
        not lists:member(Name, Present)
    ],
    Rows = [
        #{node => Name, last_seen => barrel_p2p_admin_text:date(Seen), removed => Removed}
     || {Name, Seen} <- Old, Removed <- [remove(Name, Options)]
    ],
    case [Failed || #{removed := {error, _}} = Failed <- Rows] of
        [] -> {ok, Rows};
        _ -> {failed, Rows}
    end.

remove(_Name, #{dry_run := true}) -> false;
remove(Name, _Options) ->
    case barrel_p2p_dist_keys:delete_key(Name) of
        ok -> true;
        {error, _} = Error -> Error
    end.

%%%===================================================================
%%% Keys and fingerprints
%%%===================================================================

%% Detects a fingerprint given in place of a key. Logs show fingerprints, they are as long as keys, and half of
%% them are valid keys.
resolve_key(Name, Value, Options) ->
    Matching = [{Owner, Key} || {Owner, Key} <- known_keys(), barrel_p2p_dist_keys:fingerprint(Key) =:= Value],
    case {maps:get(fingerprint, Options, false), lists:keyfind(Name, 1, Matching), Matching} of
        {false, false, []} ->
            {ok, Value};
        {false, Found, [First | _]} ->
            {Owner, Key} =
                case Found of
                    false -> First;
                    _ -> Found
                end,
            {error, [
                "this is the fingerprint of ", Owner, ", and not its key, which is ", hex(Key), "; to accept it: barrel_p2p trust add ",
                Owner, " ", hex(Key)
            ]};
        {true, {Name, Key}, _} ->
            {ok, Key};
        {true, false, [{Owner, _} | _]} ->
            {error, ["this is the fingerprint of ", Owner, ", and not of ", Name]};
        {true, false, []} ->
            {error, [
                "no key with this fingerprint is known here; ask the node to connect again (barrel_p2p ping) and repeat this, or give ",
                "its file node.pub"
            ]}
    end.

%% Refused keys come first, because an operator usually copies a fingerprint from the log of a refusal.
known_keys() ->
    [{Name, Key} || #{name := Name, key := Key} <- barrel_p2p_dist_keys:list_refused()] ++
        [{atom_to_binary(Node), Key} || {Node, #{key := Key}} <- barrel_p2p_directory:rows()] ++
        [{Name, Key} || #{name := Name, key := Key} <- barrel_p2p_dist_keys:list_pins()] ++
        [{atom_to_binary(node()), Key} || {ok, Key} <- [barrel_p2p_endpoint:key()]].

hex(Key) ->
    string:lowercase(binary:encode_hex(Key)).

format_error(Name, bad_key) ->
    [
        "these 32 bytes are not an Ed25519 public key; use the file node.pub of ", Name, ", or add --fingerprint if it is the ",
        "fingerprint of a key that was refused here"
    ];
format_error(_Name, too_many_pins) ->
    "as many keys are stored as max_pins allows; barrel_p2p trust prune removes those of nodes that are gone";
format_error(_Name, {is_fingerprint, Key}) ->
    ["this is the fingerprint of a key and not the key, which is ", hex(Key)];
format_error(_Name, {_, Text}) when is_binary(Text) ->
    Text;
format_error(_Name, Reason) ->
    io_lib:format("~0tp", [Reason]).

%%%===================================================================
%%% The identity of this node
%%%===================================================================

-spec identity_show([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
identity_show([], _) ->
    case barrel_p2p_endpoint:info() of
        #{key := Key, key_file := KeyFile, key_dir := KeyDir, cert_dir := CertDir} ->
            {ok, #{
                node => node(),
                fingerprint => barrel_p2p_admin_text:fingerprint(Key),
                key => string:lowercase(binary:encode_hex(Key)),
                key_file => KeyFile,
                key_dir => KeyDir,
                cert_dir => CertDir
            }};
        {error, closed} ->
            {error, "this node has no identity yet, because it is not distributed"}
    end.

-spec identity_rotate([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
identity_rotate([], _) ->
    case barrel_p2p_rotate:rotate_identity() of
        {ok, #{public_key := Key, backup_dir := Backup}} ->
            {ok, #{node => node(), fingerprint => barrel_p2p_admin_text:fingerprint(Key), backup_dir => Backup}};
        {error, {key_file, Text}} ->
            {error, Text};
        {error, Reason} ->
            {error, io_lib:format("the key was not changed, or is not in use: ~0tp", [Reason])}
    end.
