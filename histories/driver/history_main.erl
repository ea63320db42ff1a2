%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc `make histories': runs seeds or plans, one on each processor. tools/histories.sh describes the
%%% arguments, and has filled the working directory with the code that the worlds run.
-module(history_main).

%% API
-export([main/0]).

-type job() :: {Name :: string(), history_plan:plan()}.

-define(DEFAULT_MINUTES, "10").

%% @doc Halts with 0 if all promises hold, with 1 after a finding, and with 2 for a wrong argument.
-spec main() -> no_return().
main() ->
    ok = io:setopts([{encoding, unicode}]),
    ok = io:setopts(standard_error, [{encoding, unicode}]),
    try run(option("SEED"), option("MINUTES"), option("PLAN")) of
        [] -> halt(0);
        [_ | _] -> halt(1)
    catch
        throw:{usage, Text} ->
            io:format(standard_error, "histories: ~ts~n", [Text]),
            halt(2)
    end.

%% Returns the kinds of all findings that fail the run.
run("", "", "") ->
    run("", ?DEFAULT_MINUTES, "");
run("", "", Files) ->
    run_list(lists:map(fun read_plan/1, string:lexemes(Files, "\n")));
run(Seeds, "", "") ->
    run_list(lists:map(fun generate/1, parse_seeds(Seeds)));
run("", Minutes, "") ->
    run(integer_to_list(rand:uniform(1000000) * 1000), Minutes, "");
run(Seed, Minutes, "") ->
    First = parse_number("SEED", Seed),
    Deadline = barrel_p2p_time:deadline(timer:minutes(parse_number("MINUTES", Minutes))),
    Next = fun(Index) ->
        case barrel_p2p_time:time_left(Deadline) of
            0 when Index > 1 -> none;
            _ -> generate(First + Index - 1)
        end
    end,
    run_jobs(Next);
run(_Seed, _Minutes, _Files) ->
    throw({usage, "give PLAN without SEED and MINUTES"}).

run_list(Jobs) ->
    Kinds = run_jobs(fun
        (Index) when Index =< length(Jobs) -> lists:nth(Index, Jobs);
        (_Index) -> none
    end),
    case {Jobs, option("FINDING"), Kinds, option("PLAN")} of
        {[Job], "", [Earliest | _], ""} -> reduce(Job, Earliest);
        {[Job], [_ | _] = Kind, _, _} -> reduce_if_found(Job, Kind, Kinds);
        _ -> ok
    end,
    Kinds.

-spec run_jobs(fun((pos_integer()) -> job() | none)) -> [string()].
run_jobs(Next) ->
    Taken = atomics:new(1, []),
    Processors = lists:seq(1, erlang:system_info(schedulers_online)),
    Results = lists:append(shop:in_parallel(fun(Processor) -> work(Next, Taken, Processor) end, Processors)),
    Probes = history_probes:sum([Counts || {_Outcome, Counts} <- Results], list_absent()),
    ok = history_report:save_probes(option("HISTORIES_DIR"), Probes),
    Unreached =
        case option("PLAN") of
            "" -> history_probes:list_unreached(Probes, length(Results));
            _ -> []
        end,
    Outcomes = [Outcome || {Outcome, _Counts} <- Results],
    history_report:print_summary(Outcomes, Unreached),
    [Kind || #{failed := Kinds} <- Outcomes, Kind <- Kinds] ++ history_report:format_kinds(Unreached).

work(Next, Taken, Processor) ->
    case Next(atomics:add_get(Taken, 1, 1)) of
        none ->
            [];
        Job ->
            Result = run_job(Job, Processor),
            [Result | work(Next, Taken, Processor)]
    end.

run_job({Name, #{expect := Expected} = Plan}, Processor) ->
    {Us, Entries} = timer:tc(history_run, run, [Plan, ".", Processor]),
    history_report:save(output_dir(Name), Plan, Entries),
    {Findings, Counts} = check_history:judge(Plan, Entries),
    Known = lists:map(fun erlang:atom_to_list/1, Expected),
    Kinds = history_report:kinds(Findings) -- Known,
    RunBaseline = fun(Baseline) ->
        {OfBaseline, Found} = run_plan(Baseline, Processor),
        history_report:save(output_dir(Name ++ "-released"), Baseline, OfBaseline),
        Found
    end,
    Excused = history_baseline:list_excused(Kinds, Plan, Entries, RunBaseline),
    Outcome = #{name => Name, expected => Known, excused => Excused, failed => Kinds -- Excused},
    history_report:print_history(Outcome, Us, Entries, Findings),
    {Outcome, Counts}.

%% Returns the history, and the kinds of its findings.
run_plan(Plan, Processor) ->
    Entries = history_run:run(Plan, ".", Processor),
    {Findings, _Counts} = check_history:judge(Plan, Entries),
    {Entries, history_report:kinds(Findings)}.

reduce_if_found(Job, Kind, Kinds) ->
    case lists:member(Kind, Kinds) of
        true -> reduce(Job, Kind);
        false -> throw({usage, ["this history does not fail with ", Kind]})
    end.

%% Each shorter plan is saved at once, so Ctrl-C keeps the best so far.
reduce({Name, Plan}, Kind) ->
    Dir = output_dir(Name ++ "-reduced"),
    io:format("~nreducing the plan for ~ts into ~ts~n", [Kind, Dir]),
    RunBaseline = fun(Baseline) -> element(2, run_plan(Baseline, 0)) end,
    Fails = fun(#{steps := Steps, features := Features} = Candidate) ->
        {Entries, Kinds} = run_plan(Candidate, 0),
        IsFailure =
            lists:member(Kind, Kinds) andalso
                history_baseline:list_excused([Kind], Candidate, Entries, RunBaseline) =:= [],
        case IsFailure of
            true ->
                io:format("  ~b steps, ~b features~n", [length(Steps), length(Features)]),
                history_report:save(Dir, Candidate, Entries),
                true;
            false ->
                false
        end
    end,
    io:format("~n~s", [history_plan:format(history_reducer:reduce(Plan, Fails))]).

generate(Seed) ->
    #{features := Features} = Plan = history_generator:generate(Seed),
    Absent = [Feature || {Software, Feature} <- history_plan:optional_features(), not is_present(Software)],
    {integer_to_list(Seed), Plan#{features := Features -- Absent}}.

read_plan(File) ->
    case history_plan:read(File) of
        {ok, Plan} ->
            case [Software || Software <- history_plan:needs(Plan), not is_present(Software)] of
                [] -> {filename:basename(File, ".plan"), Plan};
                [elixir | _] -> throw({usage, [File, " needs Elixir; run: sh tools/setup.sh elixir"]});
                [ra | _] -> throw({usage, [File, " needs ra: put bash tools/with_ra.sh before the command"]})
            end;
        {error, Why} ->
            throw({usage, [File, ": ", Why]})
    end.

list_absent() ->
    [Software || {Software, _Feature} <- history_plan:optional_features(), not is_present(Software)].

is_present(Software) ->
    filelib:is_dir(atom_to_list(Software)).

parse_seeds(Text) ->
    case [parse_number("SEED", Part) || Part <- string:split(Text, "-")] of
        [Seed] -> [Seed];
        [First, Last] when First =< Last -> lists:seq(First, Last);
        _ -> throw({usage, "a range of seeds begins with the lower one, as in SEED=100-149"})
    end.

parse_number(Name, Text) ->
    case string:to_integer(Text) of
        {Number, ""} when Number >= 0 -> Number;
        _ -> throw({usage, [Name, " needs a whole number, and has: ", Text]})
    end.

output_dir(Name) ->
    filename:join(option("HISTORIES_DIR"), Name).

option(Name) ->
    os:getenv(Name, "").
