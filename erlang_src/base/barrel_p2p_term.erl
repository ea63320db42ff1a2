%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Decodes terms from other nodes within limits. For keys, see {@link barrel_p2p_canonical}.
%%%
%%% A term is first decoded with `safe'. If it needs new atoms, they are counted before decoding and charged
%%% to the atom budget `max_remote_atoms', because atoms are never freed. A term that exceeds the budget is
%%% refused, and the caller hides the entry until {@link is_affordable/1} returns `true'. Compressed terms are
%%% refused, because a few bytes can expand to a gigabyte.
%%%
%%% Like the atoms, the counters belong to the VM and outlive the application.
-module(barrel_p2p_term).

%% API
-export([encode/1, decode/1, decode_quietly/1, is_affordable/1, is_larger/2, stats/0]).
%% Internal
-export([create_counters/0]).
%% Internal, exported for tests
-export([cost/1]).

-export_type([reason/0]).

-type reason() :: malformed | compressed | too_many_atoms | native_record.

-define(COUNTERS, {?MODULE, counters}).
-define(NEW_ATOMS, 1).
-define(TOO_MANY, 2).
-define(UNREADABLE, 3).
%% One more than the value of `max_remote_atoms' for which a hidden term was last logged; 0 before that.
-define(LOGGED_LIMIT, 4).
%% Native records that this release of OTP cannot decode.
-define(RECORDS, 5).

%% The first release with native records.
-define(RECORDS_OTP, 29).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Encodes a value. For keys, use {@link barrel_p2p_canonical:encode/1}.
-spec encode(term()) -> binary().
encode(Term) ->
    term_to_binary(Term, [deterministic, {minor_version, 2}]).

%% @doc Decodes a term within the limits. Refusals are counted and logged.
-spec decode(binary()) -> {ok, term()} | {error, reason()}.
decode(Bytes) ->
    case decode_safe(Bytes) of
        {error, unsafe} -> decode_within_budget(Bytes);
        {error, Reason} -> refuse(Reason, Bytes);
        {ok, _} = Ok -> Ok
    end.

%% @doc Like {@link decode/1}, for a second copy of a term. A refusal is neither counted nor logged.
-spec decode_quietly(binary()) -> {ok, term()} | error.
decode_quietly(Bytes) ->
    case decode_safe(Bytes) of
        {ok, _} = Ok -> Ok;
        {error, unsafe} -> decode_if_affordable(Bytes);
        {error, _} -> error
    end.

decode_if_affordable(Bytes) ->
    case is_affordable(Bytes) andalso decode_within_budget(Bytes) of
        {ok, _} = Ok -> Ok;
        _ -> error
    end.

%% @doc Whether the encoding of a term is certainly longer than `Bytes'. The check is cheap because it does
%% not encode the term, but it may return `false' for an encoding up to twice as long.
-spec is_larger(term(), Bytes :: pos_integer()) -> boolean().
is_larger(Term, Bytes) ->
    %% For short atoms, OTP 25 overestimates the size by up to 50%.
    erlang:external_size(Term) > 2 * Bytes.

%% @doc Whether the atoms of an encoded term now fit the budget. Creates no atoms and changes no counters.
-spec is_affordable(binary()) -> boolean().
is_affordable(Bytes) ->
    case {decode_safe(Bytes), cost(Bytes)} of
        {{ok, _}, _} -> true;
        {_, {ok, Cost}} -> atomics:get(counters(), ?NEW_ATOMS) + Cost =< barrel_p2p_config:get(max_remote_atoms);
        _ -> false
    end.

%% @doc Returns counters since the VM started. `new_atoms' counts the atoms created for terms of other nodes.
%% The others count refused terms: `too_many_atoms' exceeded the budget, `native_records' need a newer OTP
%% release, and `unreadable' were malformed or compressed.
-spec stats() -> #{new_atoms | too_many_atoms | native_records | unreadable => non_neg_integer()}.
stats() ->
    Counters = counters(),
    #{
        new_atoms => atomics:get(Counters, ?NEW_ATOMS),
        too_many_atoms => atomics:get(Counters, ?TOO_MANY),
        native_records => atomics:get(Counters, ?RECORDS),
        unreadable => atomics:get(Counters, ?UNREADABLE)
    }.

%% @private
-spec create_counters() -> ok.
create_counters() ->
    case persistent_term:get(?COUNTERS, undefined) of
        undefined -> persistent_term:put(?COUNTERS, atomics:new(5, []));
        _ -> ok
    end.

%%%===================================================================
%%% Decoding
%%%===================================================================

decode_safe(<<131, 80, _/binary>>) ->
    {error, compressed};
decode_safe(Bytes) ->
    decode(Bytes, [safe, used], unsafe).

decode(Bytes, Options, Failure) ->
    try binary_to_term(Bytes, Options) of
        {Term, Used} when Used =:= byte_size(Bytes) -> {ok, Term};
        %% trailing bytes would allow two different entries for one key
        _ -> {error, malformed}
    catch
        error:badarg -> {error, Failure}
    end.

decode_within_budget(Bytes) ->
    case cost(Bytes) of
        {ok, Cost} ->
            case spend(Cost) of
                true -> decoded(decode(Bytes, [used], malformed), Cost, Bytes);
                false -> refuse(too_many_atoms, Bytes)
            end;
        {error, Reason} ->
            refuse(Reason, Bytes)
    end.

decoded({ok, _} = Ok, _Cost, _Bytes) ->
    Ok;
%% no refund, because some of the atoms may have been created
decoded({error, malformed}, _Cost, Bytes) ->
    refuse(malformed, Bytes).

%% Two processes that decode the same new atom concurrently both pay for it. The limit still holds.
spend(Cost) ->
    Counters = counters(),
    case atomics:add_get(Counters, ?NEW_ATOMS, Cost) =< barrel_p2p_config:get(max_remote_atoms) of
        true ->
            true;
        false ->
            ok = atomics:sub(Counters, ?NEW_ATOMS, Cost),
            false
    end.

refuse(too_many_atoms, Bytes) ->
    Counters = counters(),
    ok = atomics:add(Counters, ?TOO_MANY, 1),
    Limit = barrel_p2p_config:get(max_remote_atoms),
    _ = atomics:exchange(Counters, ?LOGGED_LIMIT, Limit + 1) =:= Limit + 1 orelse log(too_many_atoms, Bytes),
    {error, too_many_atoms};
refuse(native_record, Bytes) ->
    _ = atomics:add_get(counters(), ?RECORDS, 1) =:= 1 andalso log(native_record, Bytes),
    {error, native_record};
refuse(Reason, Bytes) ->
    _ = atomics:add_get(counters(), ?UNREADABLE, 1) =:= 1 andalso log(Reason, Bytes),
    {error, Reason}.

%% Called once for each value of the limit, and once for each other counter.
log(too_many_atoms, Bytes) ->
    barrel_p2p_log:report(error, "a key or value of another node is hidden", #{
        reason => <<"its new atoms exceed max_remote_atoms; further entries are counted">>,
        begins => excerpt(Bytes),
        remedy => <<"raise max_remote_atoms, or write binaries instead of atoms">>
    });
log(native_record, Bytes) ->
    barrel_p2p_log:report(error, "a key or value of another node cannot be read", #{
        reason => <<"it has a native record, which this release of OTP does not know; further entries are counted">>,
        begins => excerpt(Bytes),
        remedy => <<"run this node on OTP 29 or newer">>
    });
log(Reason, Bytes) ->
    barrel_p2p_log:report(error, "a key or value of another node cannot be read", #{
        reason => Reason,
        begins => excerpt(Bytes)
    }).

%% With details, the first 64 bytes, made printable.
excerpt(Bytes) ->
    Start = binary:part(Bytes, 0, min(64, byte_size(Bytes))),
    barrel_p2p_redact:term(<<<<(if C >= 32, C < 127 -> C; true -> $. end)>> || <<C>> <= Start>>).

counters() ->
    persistent_term:get(?COUNTERS).

%%%===================================================================
%%% Counting new atoms
%%%===================================================================

%% @private Returns how many atoms decoding these bytes would create. An external fun counts as one, because
%% its entry in the export table is never freed either.
-spec cost(binary()) -> {ok, non_neg_integer()} | {error, malformed | native_record}.
cost(<<131, Term/binary>>) ->
    try walk(Term, 1, #{}, 0) of
        {Atoms, Exports} -> {ok, map_size(Atoms) + Exports}
    catch
        error:function_clause -> {error, malformed};
        throw:native_record -> {error, native_record}
    end;
cost(_) ->
    {error, malformed}.

%% `Left' is the number of terms still to read. A container adds its elements to it, so deep nesting needs no
%% stack. `Atoms' collects the new atoms.
walk(_Rest, 0, Atoms, Exports) ->
    {Atoms, Exports};
%% atoms
walk(<<119, Size, Name:Size/binary, Rest/binary>>, Left, Atoms, Exports) ->
    walk(Rest, Left - 1, atom(Name, Atoms), Exports);
walk(<<118, Size:16, Name:Size/binary, Rest/binary>>, Left, Atoms, Exports) ->
    walk(Rest, Left - 1, atom(Name, Atoms), Exports);
walk(<<115, Size, Name:Size/binary, Rest/binary>>, Left, Atoms, Exports) ->
    walk(Rest, Left - 1, latin1_atom(Name, Atoms), Exports);
walk(<<100, Size:16, Name:Size/binary, Rest/binary>>, Left, Atoms, Exports) ->
    walk(Rest, Left - 1, latin1_atom(Name, Atoms), Exports);
%% numbers
walk(<<97, _, Rest/binary>>, Left, Atoms, Exports) ->
    walk(Rest, Left - 1, Atoms, Exports);
walk(<<98, _:32, Rest/binary>>, Left, Atoms, Exports) ->
    walk(Rest, Left - 1, Atoms, Exports);
walk(<<70, _:64, Rest/binary>>, Left, Atoms, Exports) ->
    walk(Rest, Left - 1, Atoms, Exports);
walk(<<99, _:31/binary, Rest/binary>>, Left, Atoms, Exports) ->
    walk(Rest, Left - 1, Atoms, Exports);
walk(<<110, Size, _, _:Size/binary, Rest/binary>>, Left, Atoms, Exports) ->
    walk(Rest, Left - 1, Atoms, Exports);
walk(<<111, Size:32, _, _:Size/binary, Rest/binary>>, Left, Atoms, Exports) ->
    walk(Rest, Left - 1, Atoms, Exports);
%% bytes
walk(<<109, Size:32, _:Size/binary, Rest/binary>>, Left, Atoms, Exports) ->
    walk(Rest, Left - 1, Atoms, Exports);
walk(<<77, Size:32, _, _:Size/binary, Rest/binary>>, Left, Atoms, Exports) ->
    walk(Rest, Left - 1, Atoms, Exports);
walk(<<107, Size:16, _:Size/binary, Rest/binary>>, Left, Atoms, Exports) ->
    walk(Rest, Left - 1, Atoms, Exports);
%% containers
walk(<<106, Rest/binary>>, Left, Atoms, Exports) ->
    walk(Rest, Left - 1, Atoms, Exports);
walk(<<108, Size:32, Rest/binary>>, Left, Atoms, Exports) ->
    walk(Rest, Left + Size, Atoms, Exports);
walk(<<104, Size, Rest/binary>>, Left, Atoms, Exports) ->
    walk(Rest, Left - 1 + Size, Atoms, Exports);
walk(<<105, Size:32, Rest/binary>>, Left, Atoms, Exports) ->
    walk(Rest, Left - 1 + Size, Atoms, Exports);
walk(<<116, Size:32, Rest/binary>>, Left, Atoms, Exports) ->
    walk(Rest, Left - 1 + 2 * Size, Atoms, Exports);
%% a native record: module, name, field names and field values
walk(<<67, Size:32, _Flags, Rest/binary>>, Left, Atoms, Exports) ->
    _ = has_native_records() orelse throw(native_record),
    walk(Rest, Left - 1 + 2 + 2 * Size, Atoms, Exports);
%% pids, ports and references: a node name and fixed-size fields
walk(<<88, Rest/binary>>, Left, Atoms, Exports) ->
    identifier(Rest, 12, Left, Atoms, Exports);
walk(<<103, Rest/binary>>, Left, Atoms, Exports) ->
    identifier(Rest, 9, Left, Atoms, Exports);
walk(<<89, Rest/binary>>, Left, Atoms, Exports) ->
    identifier(Rest, 8, Left, Atoms, Exports);
walk(<<120, Rest/binary>>, Left, Atoms, Exports) ->
    identifier(Rest, 12, Left, Atoms, Exports);
walk(<<102, Rest/binary>>, Left, Atoms, Exports) ->
    identifier(Rest, 5, Left, Atoms, Exports);
walk(<<90, Size:16, Rest/binary>>, Left, Atoms, Exports) ->
    identifier(Rest, 4 + 4 * Size, Left, Atoms, Exports);
walk(<<114, Size:16, Rest/binary>>, Left, Atoms, Exports) ->
    identifier(Rest, 1 + 4 * Size, Left, Atoms, Exports);
walk(<<101, Rest/binary>>, Left, Atoms, Exports) ->
    identifier(Rest, 5, Left, Atoms, Exports);
%% funs: module, name and arity; or module, two numbers, creator pid and free variables
walk(<<113, Rest/binary>>, Left, Atoms, Exports) ->
    walk(Rest, Left - 1 + 3, Atoms, Exports + 1);
walk(<<112, _Size:32, _Arity, _Unique:16/binary, _Index:32, Free:32, Rest/binary>>, Left, Atoms, Exports) ->
    walk(Rest, Left - 1 + 4 + Free, Atoms, Exports).

has_native_records() ->
    list_to_integer(erlang:system_info(otp_release)) >= ?RECORDS_OTP.

identifier(Rest, Fixed, Left, Atoms, Exports) ->
    {AfterName, Known} = node_name(Rest, Atoms),
    walk(skip(AfterName, Fixed), Left - 1, Known, Exports).

node_name(<<119, Size, Name:Size/binary, Rest/binary>>, Atoms) -> {Rest, atom(Name, Atoms)};
node_name(<<118, Size:16, Name:Size/binary, Rest/binary>>, Atoms) -> {Rest, atom(Name, Atoms)};
node_name(<<115, Size, Name:Size/binary, Rest/binary>>, Atoms) -> {Rest, latin1_atom(Name, Atoms)};
node_name(<<100, Size:16, Name:Size/binary, Rest/binary>>, Atoms) -> {Rest, latin1_atom(Name, Atoms)}.

skip(Bytes, Size) when byte_size(Bytes) >= Size ->
    binary:part(Bytes, Size, byte_size(Bytes) - Size).

latin1_atom(Name, Atoms) ->
    atom(<<<<C/utf8>> || <<C>> <= Name>>, Atoms).

%% An invalid atom name is counted too, and the decoder then refuses the term.
atom(Name, Atoms) ->
    try binary_to_existing_atom(Name, utf8) of
        _ -> Atoms
    catch
        error:_ -> Atoms#{Name => []}
    end.
