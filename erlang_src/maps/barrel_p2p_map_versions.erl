%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The operations for a store that keeps each version of a value under its own key of a map. They
%%% run in the caller.
-module(barrel_p2p_map_versions).

%% API
-export([get_stamped/2, remove_exact/3, newest_first/2, send_put/3, send_remove/2]).

-export_type([stamp/0]).

-type name() :: barrel_p2p_map:name().
-type key() :: barrel_p2p_map:key().
-type value() :: barrel_p2p_map:value().
%% The time of a write by the hybrid clock. It is the same on all replicas, and rises with each write of a key.
-type stamp() :: pos_integer().

-define(BUSY_RETRY_MS, 100).

%% @doc Returns the values of keys with their stamps. A value may be newer than that of `barrel_p2p_map:get/2'.
%% A key is left out if the gossip node does not run, has no value for it, or has recalled that without its stamp.
-spec get_stamped(name(), [key()]) -> #{key() => {value(), stamp()}}.
get_stamped(Name, Keys) ->
    Map = barrel_p2p_map_sup:id(Name),
    Send = fun(Key, Requests) ->
        Bytes = barrel_p2p_canonical:encode(Key),
        Request = fun(Node, Id) -> barrel_p2p_nif:map_stamp(Node, Id, Map, Bytes) end,
        barrel_p2p_gossip:request_write(Request, Key, Requests)
    end,
    case collect_stamped(lists:foldl(Send, gen_server:reqids_new(), Keys), #{}, []) of
        {Stamped, []} ->
            Stamped;
        {Stamped, Refused} ->
            timer:sleep(?BUSY_RETRY_MS),
            maps:merge(Stamped, get_stamped(Name, Refused))
    end.

%% @doc Removes each key if it has this value, and this stamp if there is one, in this order. A later write
%% survives, also one that has not arrived yet. The removals share one wait for the disk, and the copies
%% are those of the last one.
-spec remove_exact(name(), [{key(), value(), stamp() | none}], barrel_p2p_map:write_options()) ->
    ok | {error, barrel_p2p_map:copies_error()}.
remove_exact(_Name, [], _Options) ->
    ok;
remove_exact(Name, Entries, Options) ->
    lists:foreach(fun(Entry) -> send(Name, to_removal(Entry)) end, lists:droplast(Entries)),
    case barrel_p2p_map:write_with_copies(Name, to_removal(lists:last(Entries)), Options) of
        ok -> remove_remaining(Name, Entries, Options);
        {error, _} = Error -> Error
    end.

%% @doc Sorts keys by the time of their last write. Those without a value come last.
-spec newest_first(name(), [key()]) -> {ok, [key()]} | {error, term()}.
newest_first(Name, Keys) ->
    Map = barrel_p2p_map_sup:id(Name),
    ByBytes = maps:from_list([{barrel_p2p_canonical:encode(Key), Key} || Key <- Keys]),
    case barrel_p2p_gossip:write(fun(Node, Id) -> barrel_p2p_nif:map_sort(Node, Id, Map, maps:keys(ByBytes)) end) of
        {sorted, Sorted} -> {ok, lists:uniq([map_get(Bytes, ByBytes) || Bytes <- Sorted] ++ Keys)};
        {error, _} = Error -> Error
    end.

%% @doc Writes a value before the caller's next write, and does not wait for the result.
-spec send_put(name(), key(), barrel_p2p_map:value()) -> ok.
send_put(Name, Key, Value) ->
    send(Name, {put, barrel_p2p_canonical:encode(Key), barrel_p2p_term:encode(Value)}).

%% @doc The same for a removal.
-spec send_remove(name(), key()) -> ok.
send_remove(Name, Key) ->
    send(Name, {remove, barrel_p2p_canonical:encode(Key), if_present}).

%%%===================================================================
%%% Internal
%%%===================================================================

send(Name, Write) ->
    case barrel_p2p_map_sup:find(Name) of
        {ok, #{pid := Pid}} ->
            _Abandoned = gen_server:receive_response(gen_server:send_request(Pid, Write), 0),
            ok;
        error ->
            ok
    end.

collect_stamped(Requests, Stamped, Refused) ->
    case gen_server:receive_response(Requests, infinity, true) of
        {{reply, {ok, {Stamp, Bytes}}}, Key, Others} ->
            collect_stamped(Others, add_decoded(Key, Bytes, Stamp, Stamped), Refused);
        {{reply, {error, busy}}, Key, Others} ->
            collect_stamped(Others, Stamped, [Key | Refused]);
        {_NoneOrClosed, _Key, Others} ->
            collect_stamped(Others, Stamped, Refused);
        no_request ->
            {Stamped, Refused}
    end.

add_decoded(Key, Bytes, Stamp, Stamped) ->
    case barrel_p2p_term:decode(Bytes) of
        {ok, Value} -> Stamped#{Key => {Value, Stamp}};
        {error, _} -> Stamped
    end.

to_removal({Key, Value, none}) ->
    {remove, barrel_p2p_canonical:encode(Key), {exactly, barrel_p2p_term:encode(Value)}};
to_removal({Key, _Value, Stamp}) ->
    {remove, barrel_p2p_canonical:encode(Key), {exactly, Stamp}}.

%% The map may have been busy, or another release of OTP may have encoded a value differently.
remove_remaining(_Name, [], _Options) ->
    ok;
remove_remaining(Name, [{Key, Value, _Stamp} = Entry | Later], Options) ->
    Result =
        case barrel_p2p_map:get(Name, Key) of
            {ok, Value} -> barrel_p2p_map:write_with_copies(Name, to_removal(add_stamp(Name, Entry)), Options);
            _Removed -> ok
        end,
    case Result of
        ok -> remove_remaining(Name, Later, Options);
        {error, _} -> Result
    end.

add_stamp(Name, {Key, Value, none} = Entry) ->
    case get_stamped(Name, [Key]) of
        #{Key := {Value, Stamp}} -> {Key, Value, Stamp};
        _Changed -> Entry
    end;
add_stamp(_Name, Entry) ->
    Entry.
