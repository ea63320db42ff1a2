%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Converts node names, keys, addresses, times and terms to and from the text that operators use.
-module(barrel_p2p_admin_text).

%% API
-export([node_of/1, full_name/1, known_nodes/0, find_node/2, matcher/1, find_name/2]).
-export([fingerprint/1, address/1, date/1, short_term/1, short_term/2, key/1, shell_word/1, count/2]).

%% Enough to recognize a term, and two of them fit a wide terminal.
-define(MAX_TERM_CHARS, 80).
%% 9999-12-30, after which a year may have five digits.
-define(LAST_DATE, 253402128000).

%% @doc Converts a node name to an atom. Raises `badarg' for a new one if the atom table has little room.
-spec node_of(Name :: binary()) -> node().
node_of(Name) ->
    case has_room_for_atoms(Name) of
        true -> binary_to_atom(Name, utf8);
        false -> binary_to_existing_atom(Name, utf8)
    end.

%% Arguments never take the last quarter of the table, because a full one ends the VM.
has_room_for_atoms(Text) ->
    erlang:system_info(atom_count) + byte_size(Text) < erlang:system_info(atom_limit) div 4 * 3.

%% @doc Completes a name without `@' to that of a member or connected node, or else with the host of this node.
-spec full_name(Name :: binary()) -> {ok, binary()} | {error, unicode:chardata()}.
full_name(<<"tcp:", _/binary>> = Contact) ->
    {ok, Contact};
full_name(Name) ->
    case binary:match(Name, <<"@">>) =:= nomatch andalso find_node(Name, known_nodes()) of
        false -> {ok, Name};
        none -> {ok, unicode:characters_to_binary([Name, "@", barrel_p2p_host:host_of(node())])};
        {ok, Node} -> {ok, atom_to_binary(Node)};
        {error, _} = Error -> Error
    end.

%% @doc Returns this node, the members and the connected nodes.
-spec known_nodes() -> [node()].
known_nodes() ->
    lists:usort([node() | nodes(connected)] ++ [Node || {Node, _} <- barrel_p2p_directory:rows()]).

%% @doc Finds a node by its full name, or by the part before the `@'.
-spec find_node(Name :: binary(), [node()]) -> {ok, node()} | none | {error, unicode:chardata()}.
find_node(Name, Nodes) ->
    case [Node || Node <- Nodes, is_called(Name, atom_to_binary(Node))] of
        [] ->
            none;
        [Node] ->
            {ok, Node};
        Several ->
            Choices = lists:join(", ", lists:map(fun erlang:atom_to_binary/1, Several)),
            {error, ["several nodes are called ", Name, ", give one of: ", Choices]}
    end.

is_called(Name, Full) ->
    Full =:= Name orelse hd(binary:split(Full, <<"@">>)) =:= Name.

%% @doc Returns a test of whether a term is the name that an operator has typed: as plain text, as an Erlang term, or on
%% a node with Elixir as Elixir writes it.
-spec matcher(Text :: binary()) -> fun((term()) -> boolean()).
matcher(Text) ->
    Parsed = parse_term(Text),
    MatchesText = text_matcher(Text),
    fun(Name) -> {ok, Name} =:= Parsed orelse MatchesText(Name) end.

%% @doc Returns the one of `Names' that an operator has typed, without creating atoms. If the text
%% fits several, such as an atom and a binary, it means the one that is printed in that way.
-spec find_name(Text :: binary(), [Name]) -> {ok, Name} | error.
find_name(Text, Names) ->
    Printed = [{unicode:characters_to_binary(barrel_p2p_text:term(Name)), Name} || Name <- Names],
    case {lists:keyfind(Text, 1, Printed), lists:filter(text_matcher(Text), Names)} of
        {{_, Name}, _} -> {ok, Name};
        {false, [Name]} -> {ok, Name};
        {false, _} -> error
    end.

text_matcher(Text) ->
    Packed = without_spaces(Text),
    HasElixir = barrel_p2p_text:node_syntax() =:= elixir,
    Atoms = [Text, <<"Elixir.", Text/binary>> | [Word || <<":", Word/binary>> <- [Text]]],
    fun(Name) ->
        Name =:= Text orelse
            is_atom(Name) andalso lists:member(atom_to_binary(Name), Atoms) orelse
            unicode:characters_to_binary(io_lib:format("~0tp", [Name])) =:= Text orelse
            HasElixir andalso without_spaces(in_elixir(Name, 2 * byte_size(Text) + 1)) =:= Packed
    end.

in_elixir(Term, Limit) ->
    barrel_p2p_text_elixir:format(Term, Limit, fun barrel_p2p_text:is_printable/1).

%% Keeps the spaces in strings.
without_spaces(Text) ->
    re:replace(unicode:characters_to_binary(Text), <<"(\"(?:[^\"\\\\]|\\\\.)*+\")| +">>, <<"\\1">>, [global, {return, binary}]).

%% The scanner creates atoms, so a single word is not scanned: it is compared as text.
parse_term(Text) ->
    IsWord = re:run(Text, "\\A[A-Za-z:][\\w.@:-]*\\z", [{capture, none}]) =:= match,
    case not IsWord andalso has_room_for_atoms(Text) andalso erl_scan:string(unicode:characters_to_list([Text, "."])) of
        {ok, Tokens, _} -> erl_parse:parse_term(Tokens);
        _ -> none
    end.

%% @doc Formats the fingerprint of a key in hexadecimal.
-spec fingerprint(barrel_p2p_nif:public_key()) -> binary().
fingerprint(Key) ->
    barrel_p2p_dist_keys:fingerprint_text(Key).

%% @doc Formats an address and port, with brackets around an IPv6 address.
-spec address(barrel_p2p_join:address()) -> binary().
address(Address) ->
    barrel_p2p_host:format_address(Address).

%% @doc Formats seconds since 1970 as in RFC 3339, in the local time zone. An atom such as `never' stays.
-spec date(integer() | atom()) -> binary() | atom().
date(Atom) when is_atom(Atom) -> Atom;
date(Seconds) -> list_to_binary(calendar:system_time_to_rfc3339(min(Seconds, ?LAST_DATE))).

%% @doc Formats what {@link barrel_p2p_redact:term/1} shows of a term, on one line of at most 80 characters.
%% `...' marks what was cut.
-spec short_term(term()) -> binary().
short_term(Term) ->
    short_term(Term, ?MAX_TERM_CHARS).

%% @doc The same with at most this many characters.
-spec short_term(term(), MaxChars :: pos_integer()) -> binary().
short_term(Term, MaxChars) ->
    Line = barrel_p2p_text:term(barrel_p2p_redact:term(Term), 2 * MaxChars),
    case length(Line) > MaxChars of
        true -> unicode:characters_to_binary([lists:sublist(Line, MaxChars - 3), "..."]);
        false -> unicode:characters_to_binary(Line)
    end.

%% @doc Formats a key for a finding. Without details that is its id, as in the log.
-spec key(term()) -> binary().
key(Key) ->
    barrel_p2p_redact:choose(barrel_p2p_redact:id(Key), short_term(Key)).

%% @doc Formats a name as an argument for {@link find_name/2}, quoted for a shell if necessary.
%% A name that may not be shown becomes `NAME'.
-spec shell_word(term()) -> unicode:chardata().
shell_word(Name) ->
    case barrel_p2p_redact:term(Name) of
        Name -> quote_for_shell(Name);
        _ -> <<"NAME">>
    end.

quote_for_shell(Name) ->
    Text = unicode:characters_to_binary(barrel_p2p_text:term(Name)),
    case re:run(Text, "\\A[A-Za-z0-9_.:@]+\\z", [{capture, none}]) of
        match -> Text;
        nomatch -> ["'", binary:replace(Text, <<"'">>, <<"'\\''">>, [global]), "'"]
    end.

%% @doc Formats a number with a noun whose plural ends in s.
-spec count(non_neg_integer(), Noun :: string()) -> unicode:chardata().
count(1, Noun) -> ["1 ", Noun];
count(Number, Noun) -> [integer_to_list(Number), " ", Noun, "s"].
