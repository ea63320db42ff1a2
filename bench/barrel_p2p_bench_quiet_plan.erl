%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Turns the options of `apps.sh quiet' into the fleets and times of a run.
-module(barrel_p2p_bench_quiet_plan).

%% API
-export([parse/1]).

-export_type([plan/0]).

-type spec() :: barrel_p2p_bench_fleet:spec().
-type plan() :: #{
    %% the fleets that are measured in the window
    idle := [spec()],
    %% A fault ends the quiet, so no fleet has two. A fleet may also be in `idle'.
    faults := [{barrel_p2p_bench_repair:fault(), Current :: spec(), Released :: spec()}],
    settle := Seconds :: non_neg_integer(),
    window := Seconds :: pos_integer()
}.

-define(CLUSTERS, [partial, maps, drop_in, large, inet_tcp, inet_tls, released]).
-define(FURTHER_CLUSTERS, [token, work, drop_in_work, heartbeats, released_heartbeats, dead]).
-define(FAULTS, [kill, vanish, split]).
-define(DEFAULTS, #{
    clusters => ?CLUSTERS, faults => ?FAULTS, metered => false,
    nodes => 12, settle => 300, window => 180
}).
-define(DAY_S, 86400).

-spec parse(Arguments :: [string()]) -> {ok, plan()} | {error, unicode:chardata()}.
parse(Arguments) ->
    try
        #{clusters := Clusters, faults := Faults} = Options = parse(Arguments, ?DEFAULTS),
        Plan = maps:with([settle, window], Options),
        {ok, Plan#{
            idle => [cluster(Name, Options) || Name <- Clusters] ++ devices(Options),
            faults => [fault(Fault, Options) || Fault <- Faults]
        }}
    catch
        throw:{Format, Args} -> {error, io_lib:format(Format, Args)}
    end.

%%%===================================================================
%%% Options
%%%===================================================================

parse([], Options) ->
    Options;
parse(["--metered" | Rest], Options) ->
    parse(Rest, Options#{metered := true});
parse(["--clusters", Text | Rest], Options) ->
    parse(Rest, Options#{clusters := parse_names(Text, ?CLUSTERS ++ ?FURTHER_CLUSTERS)});
parse(["--faults", Text | Rest], Options) ->
    parse(Rest, Options#{faults := parse_names(Text, ?FAULTS)});
parse(["--nodes", Text | Rest], Options) ->
    parse(Rest, Options#{nodes := parse_number(Text, 2, 100)});
parse(["--settle", Text | Rest], Options) ->
    parse(Rest, Options#{settle := parse_number(Text, 0, ?DAY_S)});
parse(["--window", Text | Rest], Options) ->
    parse(Rest, Options#{window := parse_number(Text, 1, ?DAY_S)});
parse([Word | _], _Options) ->
    throw({"'~ts' is no option, or lacks its value; see: bash bench/apps.sh", [Word]}).

parse_names("none", _Known) ->
    [];
parse_names(Text, Known) ->
    Names = lists:uniq([list_to_atom(Word) || Word <- string:lexemes(Text, ",")]),
    case Names -- Known of
        [] -> Names;
        [Unknown | _] -> throw({"'~ts' is not one of ~w", [Unknown, Known]})
    end.

parse_number(Text, Min, Max) ->
    case string:to_integer(Text) of
        {Number, ""} when Number >= Min, Number =< Max -> Number;
        _ -> throw({"'~ts' is not a number from ~b to ~b", [Text, Min, Max]})
    end.

%%%===================================================================
%%% Fleets
%%%===================================================================

cluster(Name, #{nodes := Size} = Options) ->
    Library = filename:dirname(os:getenv("BARREL_P2P_BENCH_EBIN")),
    Common = #{name => Name, size => Size, profile => partial, library => Library, maps => []},
    maps:merge(Common, properties(Name, Options)).

properties(partial, _) -> #{title => "partial mesh"};
properties(maps, _) -> #{title => "partial mesh, five empty maps", maps => [a, b, c, d, e]};
properties(drop_in, _) -> #{title => "full mesh", profile => drop_in};
properties(large, #{nodes := Size}) -> #{title => "partial mesh", size => Size * 5 div 2};
properties(inet_tcp, _) -> #{title => "`inet_tcp`", profile => inet_tcp};
properties(inet_tls, _) -> #{title => "`inet_tls`", profile => inet_tls};
properties(token, _) -> #{title => "partial mesh, a token", profile => token};
properties(work, _) -> #{title => "partial mesh, idle work", work => true};
properties(drop_in_work, _) -> #{title => "full mesh, idle work", profile => drop_in, work => true};
properties(dead, _) -> #{title => "full mesh, one dead member", profile => drop_in, dead => true};
properties(heartbeats, _) -> #{title => "full mesh, heartbeats", profile => drop_in, heartbeats => true};
properties(released_heartbeats, Options) ->
    as_released(properties(heartbeats, Options));
properties(released, Options) ->
    as_released(properties(partial, Options)).

%% The script builds the previous release if its cache has none, and prints the directory last.
as_released(#{title := Title} = Properties) ->
    Script = filename:join(test_os:source_root(), "tools/release_build.sh"),
    case test_os:command(["bash", Script], []) of
        {0, Output} ->
            Libraries = lists:last(string:lexemes(Output, "\n")),
            Library = filename:join(Libraries, "barrel_p2p"),
            Properties#{title := Title ++ ", the previous release", library => Library};
        {_, Output} ->
            throw({"the previous release cannot be built:~n~ts", [Output]})
    end.

%% The settings of "A device on a metered line" in docs/how-to/sizing.md.
devices(#{metered := false}) ->
    [];
devices(Options) ->
    Slow = [{keep_alive_ms, 20000}, {idle_timeout_ms, 65000}, {active_size, 3}, {relay, false}],
    Linked = [{small_cluster_size, 50} | Slow],
    Rows = [
        {device_a, 6, "a device, the defaults", []},
        {device_b, 6, "a device, metered", Linked},
        {device_c, 12, "a device, metered without `small_cluster_size`", Slow},
        {device_d, 12, "a device, metered", Linked}
    ],
    Spec = cluster(partial, Options),
    [
        Spec#{name := Name, size := Size, title := Title, device => Settings}
     || {Name, Size, Title, Settings} <- Rows
    ].

fault(Fault, Options) ->
    {Fault, for_fault(Fault, cluster(partial, Options)), for_fault(Fault, cluster(released, Options))}.

for_fault(kill, Spec) -> Spec;
for_fault(vanish, Spec) -> add_suffix("_vanish", Spec);
for_fault(split, Spec) -> add_suffix("_split", Spec#{maps := [a]}).

add_suffix(Suffix, #{name := Name} = Spec) ->
    Spec#{name := list_to_atom(atom_to_list(Name) ++ Suffix)}.
