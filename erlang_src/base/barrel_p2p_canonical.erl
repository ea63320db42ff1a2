%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The canonical encoding of map keys and service names.
%%%
%%% Nodes compare keys by their bytes, but `term_to_binary' guarantees equal bytes for equal terms only within
%%% one OTP release. From OTP 26 on, the order of map keys that are themselves maps also depends on the VM's
%%% atom table. On every release, this module produces the encoding of OTP 25 with
%%% `[deterministic, {minor_version, 2}]': map keys are in term order at every depth, integers before floats.
%%%
%%% Two terms that are equal on any supported release are the same key on all of them. So -0.0 in a key
%%% becomes 0.0 (they are equal up to OTP 26), and the process that created a fun is ignored. The
%%% <em>normal form</em> of a key is the term that its encoding decodes to.
%%%
%%% All functions are pure, except that {@link decode/1} may create atoms.
-module(barrel_p2p_canonical).

%% API
-export([encode/1, normalize/1, normalize_and_encode/1, decode/1, decode_name/1]).
-export([has_map_keys/1, check/3, check_key/2, is_too_deep/1]).

%% The creator pid in the encoding of a fun: <0.0.0> of `nonode@nohost'. The value is arbitrary, but must be
%% the same on every node.
-define(NO_PID, <<88, 119, 13, "nonode@nohost", 0:96>>).
%% The time of encoding grows with the square of the depth, and the servers of maps and services encode keys too.
%% Parsers of JSON have similar limits.
-define(MAX_DEPTH, 128).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns the canonical encoding of a key.
-spec encode(term()) -> binary().
encode(Term) ->
    case canonical(Term) of
        plain -> barrel_p2p_term:encode(Term);
        Part -> iolist_to_binary([131 | Part])
    end.

%% @doc Returns the normal form of a key. One that {@link is_too_deep/1. is too deep} stays as it is, because
%% encoding it could take seconds.
-spec normalize(term()) -> term().
normalize(Term) ->
    case is_too_deep(Term) orelse canonical(Term) of
        true -> Term;
        plain -> Term;
        Part -> binary_to_term(iolist_to_binary([131 | Part]))
    end.

%% @doc Returns both the normal form and the canonical encoding of a key.
-spec normalize_and_encode(term()) -> {term(), binary()}.
normalize_and_encode(Term) ->
    case canonical(Term) of
        plain ->
            {Term, barrel_p2p_term:encode(Term)};
        Part ->
            Bytes = iolist_to_binary([131 | Part]),
            {binary_to_term(Bytes), Bytes}
    end.

%% @doc Decodes a key. Returns its normal form and its canonical encoding, which differs from `Bytes' if
%% another encoder wrote them.
-spec decode(binary()) -> {ok, term(), binary()} | {error, barrel_p2p_term:reason()}.
decode(Bytes) ->
    case barrel_p2p_term:decode(Bytes) of
        {ok, Term} ->
            case encode(Term) of
                Bytes -> {ok, Term, Bytes};
                Canonical -> {ok, binary_to_term(Canonical), Canonical}
            end;
        {error, _} = Error ->
            Error
    end.

%% @doc Decodes a name for display. It is `hidden' if it is malformed, or needs more atoms than `max_remote_atoms' allows.
-spec decode_name(binary()) -> {ok, term()} | hidden.
decode_name(Key) ->
    case decode(Key) of
        {ok, Name, _} -> {ok, Name};
        {error, _} -> hidden
    end.

%% @doc Whether the term contains a map with a key that contains a map. If not, `term_to_binary' with
%% `deterministic' gives the same bytes on every release (except for -0.0 and funs) and is several times faster.
-spec has_map_keys(term()) -> boolean().
has_map_keys(Map) when is_map(Map) -> has_map_keys_in_pairs(maps:next(maps:iterator(Map)));
has_map_keys([Element | Rest]) -> has_map_keys(Element) orelse has_map_keys(Rest);
has_map_keys(Tuple) when is_tuple(Tuple) -> has_map_keys(tuple_to_list(Tuple));
has_map_keys(_) -> false.

has_map_keys_in_pairs({Key, Value, Next}) ->
    has_map(Key) orelse has_map_keys(Value) orelse has_map_keys_in_pairs(maps:next(Next));
has_map_keys_in_pairs(none) ->
    false.

has_map(Map) when is_map(Map) -> true;
has_map([Element | Rest]) -> has_map(Element) orelse has_map(Rest);
has_map(Tuple) when is_tuple(Tuple) -> has_map(tuple_to_list(Tuple));
has_map(_) -> false.

%% @doc Checks the key of a new write without encoding it. The caller checks the exact size, see
%% {@link barrel_p2p_term:is_larger/2}.
-spec check(Key :: term(), Value :: term(), MaxBytes :: pos_integer()) -> ok | {error, too_large | too_deep}.
check(Key, Value, MaxBytes) ->
    case barrel_p2p_term:is_larger({Key, Value}, MaxBytes) of
        true -> {error, too_large};
        false -> hd([{error, too_deep} || is_too_deep(Key)] ++ [ok])
    end.

%% @doc Returns the limit that a key exceeds, for a read that has not found it.
-spec check_key(Key :: term(), MaxBytes :: pos_integer()) -> ok | {error, too_large | too_deep}.
check_key(Key, MaxBytes) ->
    case {is_too_large(Key, MaxBytes), is_too_deep(Key)} of
        {true, _} -> {error, too_large};
        {false, true} -> {error, too_deep};
        {false, false} -> ok
    end.

is_too_large(Key, MaxBytes) ->
    erlang:external_size(Key) > MaxBytes andalso
        (barrel_p2p_term:is_larger(Key, MaxBytes) orelse
            byte_size(term_to_binary(Key, [{minor_version, 2}])) > MaxBytes).

%% @doc Whether more than 128 maps or funs are nested in each other. Such a key is refused in new writes, but is still
%% read from files and from other nodes.
-spec is_too_deep(term()) -> boolean().
is_too_deep(Term) ->
    is_deeper(Term, ?MAX_DEPTH).

is_deeper(Term, 0) when is_map(Term); is_function(Term) -> true;
is_deeper(Map, Depth) when is_map(Map) -> is_deeper(maps:to_list(Map), Depth - 1);
is_deeper(Fun, Depth) when is_function(Fun) -> is_deeper(erlang:fun_info(Fun, env), Depth - 1);
is_deeper([Element | Rest], Depth) -> is_deeper(Element, Depth) orelse is_deeper(Rest, Depth);
is_deeper(Tuple, Depth) when is_tuple(Tuple) -> is_deeper(tuple_to_list(Tuple), Depth);
is_deeper(_, _) -> false.

%%%===================================================================
%%% Encoding
%%%===================================================================

encode_part(Term) ->
    case canonical(Term) of
        plain -> plain(Term);
        Part -> Part
    end.

%% The standard encoding, without the version byte.
plain(Term) ->
    <<131, Part/binary>> = barrel_p2p_term:encode(Term),
    Part.

%% The encoding of a term, or `plain' if the standard encoding is the same on every OTP release.
canonical(Float) when is_float(Float), Float == 0 ->
    case <<Float/float>> of
        <<0:64>> -> plain;
        _ -> <<70, 0:64>>
    end;
canonical(Map) when is_map(Map) ->
    Pairs = maps:fold(fun add_pair/3, #{}, Map),
    Sorted = lists:sort([{Rank, Key, Value} || {Key, {Rank, Value}} <- maps:to_list(Pairs)]),
    [<<116, (map_size(Pairs)):32>> | [[Key | Value] || {_, Key, Value} <- Sorted]];
canonical(Tuple) when is_tuple(Tuple) ->
    case is_flat(Tuple, tuple_size(Tuple)) orelse canonical_list(tuple_to_list(Tuple)) of
        true -> plain;
        plain -> plain;
        {Parts, _} when tuple_size(Tuple) < 256 -> [<<104, (tuple_size(Tuple))>> | Parts];
        {Parts, _} -> [<<105, (tuple_size(Tuple)):32>> | Parts]
    end;
%% A list with a non-plain element is never a string, so it is always encoded as LIST_EXT.
canonical([_ | _] = List) ->
    case canonical_list(List) of
        plain -> plain;
        {Parts, Tail} -> [<<108, (length(Parts)):32>>, Parts | Tail]
    end;
canonical(Fun) when is_function(Fun) ->
    case erlang:fun_info(Fun, type) of
        {type, external} -> plain;
        {type, local} -> canonical_fun(plain(Fun))
    end;
canonical(Term) when
    is_number(Term); is_atom(Term); is_bitstring(Term); Term =:= []; is_pid(Term); is_port(Term); is_reference(Term)
->
    plain;
canonical(Record) ->
    canonical_record(plain(Record)).

%% Most names are such tuples.
is_flat(_Tuple, 0) ->
    true;
is_flat(Tuple, Position) ->
    Element = element(Position, Tuple),
    IsSimple = is_atom(Element) orelse is_integer(Element) orelse is_binary(Element),
    IsSimple andalso is_flat(Tuple, Position - 1).

%% The encoded elements and tail of a list, which may be improper.
canonical_list(List) ->
    {Parts, Tail} = canonical_elements(List, []),
    case lists:all(fun(Part) -> Part =:= plain end, [Tail | Parts]) of
        true -> plain;
        false -> fill(List, lists:reverse(Parts), Tail, [])
    end.

canonical_elements([Element | Rest], Parts) -> canonical_elements(Rest, [canonical(Element) | Parts]);
canonical_elements(Tail, Parts) -> {Parts, canonical(Tail)}.

fill([Element | Rest], [plain | Parts], Tail, Filled) -> fill(Rest, Parts, Tail, [plain(Element) | Filled]);
fill([_ | Rest], [Part | Parts], Tail, Filled) -> fill(Rest, Parts, Tail, [Part | Filled]);
fill(Tail, [], plain, Filled) -> {lists:reverse(Filled), plain(Tail)};
fill(_, [], Tail, Filled) -> {lists:reverse(Filled), Tail}.

%% From OTP 27 on, a map can have both 0.0 and -0.0 as keys. They are merged, and the smaller encoded value is kept.
add_pair(Key, Value, Pairs) ->
    Bytes = iolist_to_binary(encode_part(Value)),
    {Part, Normal} =
        case canonical(Key) of
            plain ->
                {plain(Key), Key};
            Canonical ->
                Encoded = iolist_to_binary(Canonical),
                {Encoded, binary_to_term(<<131, Encoded/binary>>)}
        end,
    case Pairs of
        #{Part := {_, Other}} when Other =< Bytes -> Pairs;
        _ -> Pairs#{Part => {rank(Normal), Bytes}}
    end.

%% After its header, an encoded fun is a series of terms: module, two numbers, creator pid and free variables.
canonical_fun(<<112, _Size:32, Head:21/binary, Free:32, Terms/binary>>) ->
    [Module, Index, Unique, _Process | FreeVars] = decode_series(4 + Free, Terms),
    Parts = [[encode_part(Term) || Term <- [Module, Index, Unique]], ?NO_PID, [encode_part(Term) || Term <- FreeVars]],
    [<<112, (iolist_size(Parts) + 29):32, Head/binary, Free:32>> | Parts].

%% A native record (OTP 29) is a similar series: module, name, field names and field values.
canonical_record(<<67, Size:32, Flags, Terms/binary>>) ->
    [<<67, Size:32, Flags>> | [encode_part(Term) || Term <- decode_series(2 + 2 * Size, Terms)]].

decode_series(Count, Terms) ->
    binary_to_term(<<131, 108, Count:32, Terms/binary, 106>>).

%%%===================================================================
%%% The order of map keys
%%%===================================================================

%% Returns a sort key that gives the map key order of OTP 25. `<' is not usable because it treats 1 and 1.0 as
%% equal. The VM's own key order is not usable because from OTP 26 on it compares maps by atom index.
rank(Term) when is_integer(Term) -> [0, Term];
rank(Term) when is_float(Term) -> [1, Term];
rank(Term) when is_atom(Term) -> [2, Term];
rank(Term) when is_reference(Term) -> [3, Term];
rank(Term) when is_function(Term) -> [4, Term];
rank(Term) when is_port(Term) -> [5, Term];
rank(Term) when is_pid(Term) -> [6, Term];
rank(Term) when is_tuple(Term) -> [7, tuple_size(Term) | [rank(Element) || Element <- tuple_to_list(Term)]];
rank(Term) when is_map(Term) ->
    {Keys, Values} = lists:unzip(lists:keysort(1, [{rank(Key), Value} || {Key, Value} <- maps:to_list(Term)])),
    [9, map_size(Term), Keys | [rank(Value) || Value <- Values]];
rank([]) -> [10];
rank([Element | Rest]) -> [11, rank(Element) | rank(Rest)];
rank(Term) when is_bitstring(Term) -> [12, Term];
%% a native record
rank(Term) -> [8, Term].
