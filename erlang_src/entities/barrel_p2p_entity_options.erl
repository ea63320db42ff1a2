%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Checks the options of {@link barrel_p2p_entity}. Runs in the caller, and loads their modules.
-module(barrel_p2p_entity_options).

%% API
-export([parse/1]).

-export_type([options/0]).

-type options() :: #{
    name := barrel_p2p_entity:name(),
    module := module(),
    store := barrel_p2p_entity:store(),
    reads := confirmed | local,
    idle := timeout(),
    start_timeout := pos_integer(),
    shutdown := pos_integer(),
    partitions := 1..8192,
    keep_running := boolean(),
    quorum := barrel_p2p_leader:quorum(),
    %% the module exports `wake_at'
    wakes := boolean()
}.

-define(DEFAULTS, #{
    keep_running => false,
    start_timeout => 10000,
    shutdown => 5000,
    partitions => 256
}).
-define(IDLE_MS, 120000).
-define(STORE_REMEDY, <<
    "outside the mode development, say where the states are kept. Set the option store to "
    "{BarrelP2P.EctoStore, Repo} for PostgreSQL, to {raft, Group}, to {map, Name}, "
    "or to memory, which loses the states of a node that is killed"
>>).
%% Sums of the limits must fit a timer.
-define(MAX_LIMIT_MS, (1 bsl 30)).

%% @doc Takes a map or a keyword list, and adds the defaults.
-spec parse(term()) -> {ok, options()} | {error, Reason} when
    Reason ::
        {invalid_option, term()}
        | {missing_option, name | module}
        | {missing_option, store, Remedy :: binary()}
        | {missing_callback, mfa()}
        | barrel_p2p_raft_dependency:reason().
parse(Given) ->
    case barrel_p2p_options:to_map(Given) of
        #{name := _, module := _} = Options -> require_store(Options);
        #{name := _} -> {error, {missing_option, module}};
        #{} -> {error, {missing_option, name}};
        Invalid -> {error, {invalid_option, Invalid}}
    end.

require_store(#{store := Store} = Options) ->
    Defaults = maps:put(reads, barrel_p2p_entity_adapter:default_reads(Store), ?DEFAULTS),
    check_values(maps:merge(Defaults, Options));
require_store(Options) ->
    case barrel_p2p_mode:is_development() of
        true ->
            require_store(Options#{store => memory});
        false ->
            %% the key may be misspelled
            _ = barrel_p2p_options:warn_unknown(subject(), Options),
            {error, {missing_option, store, ?STORE_REMEDY}}
    end.

subject() ->
    {"barrel_p2p_entity:start_link", [name, module, store, reads, idle, quorum | maps:keys(?DEFAULTS)]}.

check_values(#{name := Name, store := Store} = Given) ->
    Options = Given#{store := barrel_p2p_entity_adapter:substitute(Name, Store)},
    case barrel_p2p_options:check(subject(), fun(Option) -> is_option(Option, Given) end, Options) of
        ok -> check_callbacks(add_lifetime(adjust_reads(Options)));
        {error, _} = Error -> Error
    end.

%% In development, a map may stand for the group.
adjust_reads(#{reads := confirmed, store := Store} = Options) ->
    Options#{reads := barrel_p2p_entity_adapter:default_reads(Store)};
adjust_reads(Options) ->
    Options.

add_lifetime(#{keep_running := true} = Options) ->
    Options#{idle => infinity, quorum => barrel_p2p_mode:quorum(Options)};
add_lifetime(Options) ->
    maps:merge(#{idle => ?IDLE_MS, quorum => none}, Options).

is_option({reads, confirmed}, #{store := Store}) -> barrel_p2p_entity_adapter:default_reads(Store) =:= confirmed;
is_option({idle, Ms}, #{keep_running := true}) -> Ms =:= infinity;
is_option({quorum, _} = Option, #{keep_running := true}) -> barrel_p2p_leader:is_option(Option);
is_option(Option, _Others) -> is_option(Option).

is_option({name, Name}) -> Name =/= default andalso barrel_p2p_rings:is_name(Name);
is_option({module, Module}) -> is_atom(Module);
is_option({store, Store}) -> check_store(Store) =/= invalid;
is_option({reads, Reads}) -> Reads =:= local;
is_option({idle, Ms}) -> Ms =:= infinity orelse is_up_to(Ms, 1 bsl 32 - 1);
is_option({start_timeout, Ms}) -> is_up_to(Ms, ?MAX_LIMIT_MS);
is_option({shutdown, Ms}) -> is_up_to(Ms, ?MAX_LIMIT_MS);
is_option({partitions, Size}) -> is_up_to(Size, 8192);
is_option({keep_running, Keeps}) -> is_boolean(Keeps);
is_option(_) -> false.

is_up_to(Number, Max) ->
    is_integer(Number) andalso Number > 0 andalso Number =< Max.

check_callbacks(#{module := Module, store := Store} = Options) ->
    Complete = Options#{wakes => barrel_p2p_callback:exists(Module, wake_at, 2)},
    case {barrel_p2p_callback:require([{Module, init, 2}, {Module, handle_call, 3}]), check_store(Store)} of
        {ok, ok} -> check_features(Complete);
        {ok, Error} -> Error;
        {Error, _} -> Error
    end.

check_features(#{module := Module, store := Store, wakes := Wakes, keep_running := Keeps} = Options) ->
    Adapter = barrel_p2p_entity_adapter:find(Store),
    OfModule = [{Module, handle_wake, 1} || Wakes],
    OfStore = [Adapter:list_callbacks(Feature, Store) || {Feature, true} <- [{wakes, Wakes}, {keys, Keeps}]],
    case barrel_p2p_callback:require(lists:append([OfModule | OfStore])) of
        ok -> {ok, Options};
        {error, _} = Error -> Error
    end.

check_store(Store) ->
    Adapter = barrel_p2p_entity_adapter:find(Store),
    Adapter:check(Store).
