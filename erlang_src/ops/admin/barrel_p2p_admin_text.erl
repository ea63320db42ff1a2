%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Converts node names, keys, addresses and terms to and from the text that operators use.
-module(barrel_p2p_admin_text).

%% API
-export([node_of/1, fingerprint/1, address/1, short_term/1]).

%% Enough to recognize a term, and two of them fit a wide terminal.
-define(MAX_TERM_CHARS, 80).

%% @doc Converts a node name to an atom. Creating an atom is safe, because the operator controls this node anyway.
-spec node_of(Name :: binary()) -> node().
node_of(Name) ->
    binary_to_atom(Name, utf8).

%% @doc Formats the fingerprint of a key in hexadecimal.
-spec fingerprint(barrel_p2p_nif:public_key()) -> binary().
fingerprint(Key) ->
    barrel_p2p_dist_keys:fingerprint_text(Key).

%% @doc Formats an address and port, with brackets around an IPv6 address.
-spec address(barrel_p2p_discovery:address()) -> binary().
address(Address) ->
    barrel_p2p_host:format_address(Address).

%% @doc Formats a term in Erlang syntax, on one line of at most 80 characters. `...' marks what was cut.
-spec short_term(term()) -> binary().
short_term(Term) ->
    %% `chars_limit' is approximate, and does not cut atoms and numbers
    Line = barrel_p2p_text:line(io_lib:format("~0tp", [Term], [{chars_limit, 2 * ?MAX_TERM_CHARS}])),
    case length(Line) > ?MAX_TERM_CHARS of
        true -> unicode:characters_to_binary([lists:sublist(Line, ?MAX_TERM_CHARS - 3), "..."]);
        false -> unicode:characters_to_binary(Line)
    end.
