%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Checks the options of the API, which are a map or a keyword list. Runs in the caller.
%%%
%%% An unknown key gives one warning, which names the nearest known key. Programs match the errors, so
%%% those do not have it.
-module(barrel_p2p_options).

%% API
-export([to_map/1, check/3, warn_unknown/2]).

-export_type([subject/0]).

%% A function as the log names it, and the keys of its options.
-type subject() :: {Function :: string(), Keys :: [atom(), ...]}.

%% The keys may come from the input of an application.
-define(MAX_WARNINGS, 100).

%% @doc Converts a list of pairs. The first value of a key counts, as in `proplists' and Elixir's `Keyword'. Any other
%% term is returned unchanged, so that the caller refuses it with its own error.
-spec to_map(term()) -> term().
to_map(Options) when is_list(Options) ->
    try
        maps:from_list(lists:reverse(Options))
    catch
        error:_ -> Options
    end;
to_map(Options) ->
    Options.

%% @doc Refuses the first option that has an unknown key or an invalid value.
-spec check(subject(), IsValid :: fun(({atom(), term()}) -> boolean()), Given :: term()) ->
    ok | {error, {invalid_option, term()}}.
check({_Function, Keys} = Subject, IsValid, Given) ->
    IsOption = fun({Key, _} = Option) -> lists:member(Key, Keys) andalso IsValid(Option) end,
    case to_map(Given) of
        #{} = Options ->
            case lists:dropwhile(IsOption, maps:to_list(Options)) of
                [] ->
                    ok;
                [Invalid | _] ->
                    _ = warn_unknown(Subject, Options),
                    {error, {invalid_option, Invalid}}
            end;
        Invalid ->
            {error, {invalid_option, Invalid}}
    end.

%% @doc Like {@link to_map/1}, with the warning for each unknown key. It is for a function that ignores
%% such keys, or raises an error of its own.
-spec warn_unknown(subject(), Given :: term()) -> term().
warn_unknown({_Function, Keys} = Subject, Given) ->
    case to_map(Given) of
        #{} = Options ->
            lists:foreach(fun(Key) -> warn_once(Key, Subject) end, maps:keys(Options) -- Keys),
            Options;
        Invalid ->
            Invalid
    end.

warn_once(Key, {Function, Keys}) ->
    Id = erlang:phash2({Function, Key}),
    Warned = persistent_term:get(?MODULE, #{}),
    case is_map_key(Id, Warned) orelse map_size(Warned) >= ?MAX_WARNINGS of
        true ->
            ok;
        false ->
            ok = persistent_term:put(?MODULE, Warned#{Id => []}),
            barrel_p2p_log:report(warning, "a function got an option that it does not have", #{
                function => list_to_binary(Function),
                key => barrel_p2p_redact:approve(unicode:characters_to_binary(barrel_p2p_text:term(Key, 80))),
                remedy => suggest(Key, Keys)
            })
    end.

suggest(Key, Keys) when is_atom(Key) ->
    Nearest = atom_to_binary(barrel_p2p_spelling:nearest(Key, Keys)),
    <<"remove it, or correct it; the nearest known key is ", Nearest/binary>>;
suggest(_Key, _Keys) ->
    <<"write the key as an atom">>.
