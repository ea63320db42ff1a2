%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Finds and replaces cookies that can be guessed, for {@link barrel_p2p_install}.
%%%
%%% A node that starts without a token admits every host that knows its cookie. Templates derive
%%% the cookie from the name of the project, or use the same one for all projects.
-module(barrel_p2p_install_cookie).

%% API
-export([random/0, replace/1, is_guessable/1, is_guessable_in/1, has_guessable_flag/1]).

%% The start-up check reports a shorter cookie.
-define(MIN_LENGTH, 16).
%% The group is a literal cookie, or the default in `${COOKIE:-default}'.
-define(VALUE, "[\"']?(?:\\$\\{\\w+:?[-=][\"']?)?([^\\s\"'$`<>{}(),;=\\\\-][^\\s\"'$`<>{}(),;]*+)").
%% No expansion continues the value.
-define(END, "(?![$`<{(])").
%% A second word would make the first one the name of a node.
-define(FLAG, "^[^#\\n]*?(?<![\\w-])-setcookie\\s+" ?VALUE ?END "(?![\"'}]*[ \\t]+[\\w\"'$])").

%% @doc Returns a cookie of 256 random bits.
-spec random() -> binary().
random() ->
    {ok, Device} = file:open("/dev/urandom", [read, raw, binary]),
    {ok, Random} = file:read(Device, 32),
    ok = file:close(Device),
    binary:encode_hex(Random).

%% @doc Replaces the guessable values of `-setcookie' in the contents of a `vm.args' file.
-spec replace(binary()) -> binary().
replace(Text) ->
    Cookie = random(),
    Replace = fun({Start, Length}, Edited) ->
        <<Before:Start/binary, _:Length/binary, After/binary>> = Edited,
        <<Before/binary, Cookie/binary, After/binary>>
    end,
    lists:foldr(Replace, Text, find_guessable(Text, ?FLAG)).

%% @doc Whether {@link replace/1} would change the text.
-spec has_guessable_flag(binary()) -> boolean().
has_guessable_flag(Text) ->
    find_guessable(Text, ?FLAG) =/= [].

%% @doc Whether a line of any file gives a release a guessable cookie.
-spec is_guessable_in(Line :: binary()) -> boolean().
is_guessable_in(Line) ->
    Patterns = [
        ?FLAG,
        "(?<!\\{)\\b(?:RELEASE|RELX|ERL|ERLANG|NODE)_COOKIE(?: = |=|: +)" ?VALUE ?END,
        "^ENV +\\w*COOKIE[ =]" ?VALUE ?END,
        %% mix.exs, and the overlay variables of relx
        "\\bcookie: *(?::|(?=\"))(?!.*#\\{)" ?VALUE ?END,
        "\\{(?:node_|erlang_)?cookie, *" ?VALUE ?END
    ],
    FromName = "(?i)-setcookie\\s+[\\w\"'-]*(\\{\\{|<%=|\\$\\{)[^}>]*name\\s*[}%]",
    re:run(Line, FromName) =/= nomatch orelse
        lists:any(fun(Pattern) -> find_guessable(Line, Pattern) =/= [] end, Patterns).

find_guessable(Text, Pattern) ->
    case re:run(Text, Pattern, [global, multiline, {capture, [1], index}]) of
        {match, Places} -> [Place || [Place] <- Places, is_guessable(binary:part(Text, Place))];
        nomatch -> []
    end.

%% @doc Whether a cookie is short, a placeholder, or of the form of an application's name. A node in
%% production does not start with such a secret, so words beside a long random part do not count.
-spec is_guessable(binary()) -> boolean().
is_guessable(Cookie) ->
    Words = "(?i:cookie|secret|change|replace|password|example)|^[a-z.-]+$|^[a-z0-9]*_[a-z0-9_]*$",
    RandomPart = "(?=[A-Za-z0-9]*[0-9][A-Za-z]+[0-9])[A-Za-z0-9]{24}",
    byte_size(Cookie) < ?MIN_LENGTH orelse
        (re:run(Cookie, Words) =/= nomatch andalso re:run(Cookie, RandomPart) =:= nomatch).
