%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Writes that return when several nodes have them. The functions run in the caller.
%%%
%%% After the local write, the gossip node collects confirmations for the entry that the key has then.
%%% That is the write or a later one, unless the local replica was replaced in between.
%%%
%%% With the option `failing_disks', a write waits only while enough other replicas are reachable, and
%%% can save. If the own disk fails, a further replica takes its place.
-module(barrel_p2p_map_copies).

%% API
-export([write/4]).

-define(DEFAULTS, #{copies => 1, timeout => 5000}).
%% The longest single wait in the gossip node, which does not notice that a caller has exited.
-define(MAX_WAIT_MS, 60000).
%% How often those replicas are counted. A confirmation must fit between two counts.
-define(RECHECK_MS, 3000).
%% The longest delay before a request is repeated that was refused with `busy'.
-define(BUSY_RETRY_MS, 200).

%% @doc Runs `Write' with the deadline of the options, and waits for the copies of the encoded key.
-spec write(barrel_p2p_map:name(), Key :: binary(), Write, Options :: term()) -> Result when
    Write :: fun((barrel_p2p_time:deadline()) -> Result),
    Result :: ok | {error, barrel_p2p_map:copies_error()}.
write(Name, Key, Write, Options) ->
    case check_options(barrel_p2p_options:to_map(Options)) of
        {ok, #{timeout := Timeout} = Checked} ->
            write(Name, Key, Write, Checked, barrel_p2p_time:deadline(Timeout));
        {error, _} = Error ->
            Error
    end.

check_options(Options) ->
    Subject = {"barrel_p2p_map:put or remove", [copies, timeout, failing_disks]},
    case barrel_p2p_options:check(Subject, fun is_option/1, Options) of
        ok -> {ok, maps:merge(?DEFAULTS, barrel_p2p_mode:relax(Options))};
        {error, _} = Error -> Error
    end.

is_option({copies, Copies}) when is_integer(Copies) -> Copies >= 1 andalso Copies < 1 bsl 32;
is_option({timeout, Ms}) when is_integer(Ms) -> Ms >= 0 andalso Ms < 1 bsl 32;
is_option({failing_disks, Fun}) -> is_function(Fun, 0);
is_option(Option) -> Option =:= {timeout, infinity}.

write(Name, Key, Write, #{copies := Copies} = Options, Deadline) ->
    Replica = barrel_p2p_map_sup:find_replica(Name),
    case Write(Deadline) of
        ok when Copies > 1 ->
            case await_copies(Name, Replica, Key, Options#{others => Copies - 1}, Deadline) of
                too_few_replicas -> ok;
                Result -> Result
            end;
        {error, {disk, _}} = DiskError when is_map_key(failing_disks, Options) ->
            case await_copies(Name, Replica, Key, Options#{others => Copies}, Deadline) of
                ok -> ok;
                _NotCopied -> DiskError
            end;
        {error, busy} ->
            case pause(Deadline) of
                ok -> write(Name, Key, Write, Options, Deadline);
                expired -> {error, busy}
            end;
        Result ->
            Result
    end.

await_copies(Name, Replica, Key, Options, Deadline) ->
    Answer = request_copies(barrel_p2p_map_sup:id(Name), Key, Options, Deadline),
    case {barrel_p2p_map_sup:find_replica(Name), Answer} of
        {error, _} ->
            {error, no_such_map};
        {Replica, copied} ->
            ok;
        {Replica, too_few_replicas} ->
            too_few_replicas;
        {Replica, not_yet} ->
            case pause(Deadline) of
                ok -> await_copies(Name, Replica, Key, Options, Deadline);
                expired -> {error, timeout}
            end;
        {Replica, no_such_map} ->
            {error, no_such_map};
        %% the removal is older than `tombstone_ttl_ms', so no node can confirm it any more
        {Replica, no_entry} ->
            {error, timeout};
        _ ->
            {error, not_listening}
    end.

request_copies(Map, Key, #{others := Others, failing_disks := ListFailing}, Deadline) ->
    Excluded = [atom_to_binary(Node) || Node <- ListFailing()],
    case barrel_p2p_directory:size() of
        0 -> too_few_replicas;
        _ -> request_copies(Map, Key, Others, Excluded, ?RECHECK_MS, Deadline)
    end;
request_copies(Map, Key, #{others := Others}, Deadline) ->
    request_copies(Map, Key, Others, nil, ?MAX_WAIT_MS, Deadline).

request_copies(Map, Key, Others, Excluded, MaxMs, Deadline) ->
    Request = fun(Node, Id) ->
        Ms = min(barrel_p2p_time:time_left(Deadline), MaxMs),
        barrel_p2p_nif:map_await_copies(Node, Id, Map, Key, {Others, Excluded}, Ms)
    end,
    Requests = barrel_p2p_gossip:request_write(Request, copies, gen_server:reqids_new()),
    case gen_server:receive_response(Requests, barrel_p2p_time:time_left(Deadline), true) of
        {{reply, {_, Reason}}, _, _} when Reason =:= busy; Reason =:= timeout -> not_yet;
        {{reply, {ok, Answer}}, _, _} -> Answer;
        timeout -> not_yet;
        _ -> closed
    end.

%% The delay differs between callers, so that they do not return together.
pause(Deadline) ->
    Ms = 1 + erlang:phash2(make_ref(), ?BUSY_RETRY_MS),
    timer:sleep(min(Ms, barrel_p2p_time:time_left(Deadline))),
    case barrel_p2p_time:time_left(Deadline) of
        0 -> expired;
        _ -> ok
    end.
