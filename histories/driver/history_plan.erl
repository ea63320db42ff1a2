%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A plan as a term and as text. docs/contributing/histories.md describes its lines.
%%%
%%% A step that does not apply, such as the kill of a stopped node, does nothing. So every part of a
%%% plan is a plan too.
-module(history_plan).

%% API
-export([read/1, parse/1, format/1, features/0, host_verbs/0, needs/1, optional_features/0]).
-export([copies/1, raft_servers/1]).

-export_type([plan/0, step/0, software/0]).

-type plan() :: #{
    seed := non_neg_integer(),
    %% the hosts up to this number are the contacts in each token
    contacts := pos_integer(),
    features := [shop:feature()],
    %% with `released', all VMs run the previous release, whatever the plan installs
    build := current | released,
    %% microseconds, for the network, the disk and a stall
    delays := [non_neg_integer()],
    %% the kinds of findings that a known fault of the library causes in this plan
    expect := [atom()],
    steps := [step()]
}.
-type step() :: {Verb :: atom(), Arguments :: [atom() | number()]}.
-type software() :: ra | elixir.

-define(VERSIONS, [current, released, client, init_crashes, continue_crashes, init_hangs]).

-spec features() -> [shop:feature()].
features() ->
    Work = [merge, map, no_persist, jobs, cron, reminders, messages, groups, names, streams, timers, connectors],
    shop_lists:kinds() ++ Work ++ [sleep, partial_mesh, pods].

%% @doc The steps whose arguments are one or more hosts.
-spec host_verbs() -> [atom()].
host_verbs() ->
    [
        start, start_without_token, start_without_dir, start_without_address,
        ready, meet, drain, undrain, stop, begin_stop, kill, power_off, pause, resume, retire, force_start,
        cut, deaf, mute, bad_line, good_line,
        fill, free, slow_disk, fast_disk, wipe, backup, restore, rename, no_volume,
        raft_remove, raft_add, raft_backup, raft_restore, expire, revoke, renew,
        cut_database, resend_statements, lose_replies, heal_database,
        rush, burst, load, stock, clear,
        busy, busy_singleton, slow_request, long_jobs, short_jobs, hanging_job, fatal_job,
        delayed_jobs, cancel_jobs, bad_reminders, recurring_reminder, debug
    ].

%% @doc Returns the optional software that a plan runs.
-spec needs(plan()) -> [software() | released].
needs(#{features := Features, build := Build, steps := Steps}) ->
    Versions = [Build | [Version || {install, [_Host, Version]} <- Steps]],
    Software = [Name || {Name, Feature} <- optional_features(), lists:member(Feature, Features)],
    lists:usort(Software ++ [released || released <- Versions]).

%% @doc Returns the software that a machine may lack, with the feature that needs it.
-spec optional_features() -> [{software(), shop:feature()}].
optional_features() ->
    [{ra, raft_entities}, {elixir, database_entities}].

%% @doc The option `copies' of each write to the map, and on the previous release of each job.
-spec copies(plan()) -> pos_integer().
copies(#{contacts := Contacts}) ->
    min(2, Contacts).

%% @doc The contacts, except that a group cannot have two servers.
-spec raft_servers(plan()) -> [history_world:host()].
raft_servers(#{contacts := 2}) -> [1];
raft_servers(#{contacts := Contacts}) -> lists:seq(1, Contacts).

-spec read(file:filename()) -> {ok, plan()} | {error, unicode:chardata()}.
read(File) ->
    case file:read_file(File) of
        {ok, Bytes} ->
            case unicode:characters_to_list(Bytes) of
                Text when is_list(Text) -> parse(Text);
                _ -> {error, "the file is not UTF-8"}
            end;
        {error, Reason} ->
            {error, file:format_error(Reason)}
    end.

-spec parse(unicode:chardata()) -> {ok, plan()} | {error, unicode:chardata()}.
parse(Text) ->
    Defaults = #{
        seed => 1,
        contacts => 3,
        build => current,
        features => [],
        delays => [500, 5000, 0],
        expect => [],
        steps => []
    },
    Lines = string:split(string:trim(Text, leading, [16#FEFF]), "\n", all),
    Statements = [
        {Number, Words}
     || {Number, Line} <- lists:enumerate(Lines), [_ | _] = Words <- split_line(Line)
    ],
    parse(Statements, Defaults).

split_line(Line) ->
    [Code | _Comment] = string:split(unicode:characters_to_list(Line), "#"),
    [string:lexemes(Statement, " \t\r") || Statement <- string:lexemes(Code, ";")].

parse([], #{features := []}) ->
    {error, "the plan needs a line such as: features map jobs"};
parse([], #{steps := [{check, []} | _] = Steps} = Plan) ->
    {ok, Plan#{steps := lists:reverse(Steps)}};
parse([], _Plan) ->
    {error, "the last step of the plan must be: check"};
parse([{Number, Words} | Rest], Plan) ->
    [Verb | Arguments] = lists:map(fun parse_word/1, Words),
    case is_valid(Verb, Arguments) of
        true ->
            parse(Rest, add_statement(Verb, Arguments, Plan));
        false ->
            Format = "line ~b is not valid: ~ts; docs/contributing/histories.md lists the steps",
            {error, io_lib:format(Format, [Number, lists:join(" ", Words)])}
    end.

parse_word(Word) ->
    case {string:to_integer(Word), string:to_float(Word)} of
        {{Integer, ""}, _} -> Integer;
        {_, {Float, ""}} -> Float;
        _ -> list_to_atom(lists:sublist(Word, 255))
    end.

add_statement(Key, [Value], Plan) when Key =:= seed; Key =:= contacts; Key =:= build -> Plan#{Key := Value};
add_statement(Key, Values, Plan) when Key =:= features; Key =:= delays; Key =:= expect -> Plan#{Key := Values};
add_statement(Verb, Arguments, #{steps := Steps} = Plan) -> Plan#{steps := [{Verb, Arguments} | Steps]}.

is_valid(seed, [Seed]) -> is_count(Seed);
is_valid(contacts, [Count]) -> lists:member(Count, [1, 2, 3, 5]);
is_valid(build, [Build]) -> Build =:= current orelse Build =:= released;
is_valid(features, Features) -> Features -- features() =:= [];
is_valid(expect, Kinds) -> lists:all(fun is_kind/1, Kinds);
is_valid(delays, [_, _, _] = Delays) -> lists:all(fun is_count/1, Delays);
is_valid(Verb, [Time]) when Verb =:= wait; Verb =:= skip; Verb =:= pace -> is_number(Time) andalso Time >= 0;
is_valid(clock, [Host, Seconds]) -> are_hosts([Host]) andalso is_integer(Seconds);
is_valid(install, [Host, Version]) -> are_hosts([Host]) andalso lists:member(Version, ?VERSIONS);
is_valid(show, [Host, Command]) -> are_hosts([Host]) andalso is_atom(Command);
is_valid(await_sync, [Host, Count]) -> are_hosts([Host]) andalso is_count(Count);
is_valid(pair, [_, _] = Hosts) -> are_hosts(Hosts);
is_valid(Verb, []) -> lists:member(Verb, [heal, resign, doctor, measure, check]);
is_valid(Verb, Hosts) -> lists:member(Verb, host_verbs()) andalso are_hosts(Hosts).

is_count(Value) ->
    is_integer(Value) andalso Value >= 0.

is_kind(Word) ->
    is_atom(Word) andalso re:run(atom_to_list(Word), "^[a-z_]+/[a-z_]+$", [unicode]) =/= nomatch.

are_hosts(Values) ->
    Values -- lists:seq(1, history_machines:max_host()) =:= [].

-spec format(plan()) -> iolist().
format(#{steps := Steps} = Plan) ->
    Values = [{Key, [map_get(Key, Plan)]} || Key <- [seed, contacts, build]],
    Lists = [{Key, map_get(Key, Plan)} || Key <- [features, delays, expect], map_get(Key, Plan) =/= []],
    [lists:map(fun format_line/1, Values ++ Lists), "\n", lists:map(fun format_line/1, Steps)].

format_line({Verb, Arguments}) ->
    [lists:join(" ", lists:map(fun format_word/1, [Verb | Arguments])), "\n"].

format_word(Word) when is_atom(Word) -> atom_to_list(Word);
format_word(Number) -> io_lib:write(Number).
