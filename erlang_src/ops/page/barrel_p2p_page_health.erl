%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The findings of `doctor' for the live page. One process checks the node for all viewers, and
%%% exits with {@link barrel_p2p_page_feed}. It sends nothing to other nodes.
-module(barrel_p2p_page_health).

%% API
-export([start_link/0]).
%% Internal, exported for tests
-export([describe/2]).

-export_type([findings/0]).

-type findings() :: #{counts := #{barrel_p2p_finding:level() => pos_integer()}, rows := [row()]}.
-type row() :: #{
    level := barrel_p2p_finding:level(),
    what := binary(),
    remedy := binary(),
    consequences := [binary()],
    %% the id of a section of the page, or `undefined'
    table := atom()
}.

%% The pause after a check is this many times its duration, within the limits below.
-define(PAUSE_FACTOR, 5).
-define(MIN_PAUSE_MS, 5000).
-define(MAX_PAUSE_MS, 30000).
%% Each frame repeats the rows.
-define(MAX_ROWS, 50).
-define(MAX_CHARS, 1000).

%% @doc Starts a process that sends `{findings, #{Access => findings()}}' to the caller after each check.
-spec start_link() -> pid().
start_link() ->
    Feed = self(),
    barrel_p2p_spawn:linked(fun() ->
        ok = barrel_p2p_text:set_syntax(barrel_p2p_text:node_syntax()),
        repeat_check(Feed)
    end).

repeat_check(Feed) ->
    {Microseconds, Facts} = timer:tc(fun barrel_p2p_doctor:try_local_facts/0),
    Summary = barrel_p2p_doctor:incidents(Facts),
    Details = barrel_p2p_redact:with_details(fun() -> barrel_p2p_doctor:incidents(Facts) end),
    Feed ! {findings, #{summary => describe(Summary, summary), details => describe(Details, details)}},
    timer:sleep(max(?MIN_PAUSE_MS, min(?MAX_PAUSE_MS, ?PAUSE_FACTOR * Microseconds div 1000))),
    repeat_check(Feed).

%% @private
-spec describe([barrel_p2p_doctor_causes:incident()], barrel_p2p_page:access()) -> findings().
describe(Incidents, Access) ->
    ByLevel = maps:groups_from_list(fun(#{level := Level}) -> Level end, Incidents),
    #{
        counts => maps:map(fun(_Level, Group) -> length(Group) end, ByLevel),
        rows => [row(Incident, Access) || Incident <- lists:sublist(Incidents, ?MAX_ROWS)]
    }.

row(#{level := Level, cause := #{subject := Subject} = Cause, consequences := Others}, Access) ->
    #{what := What, remedy := Remedy} = restrict(Cause, Access),
    Consequences = [restrict(Finding, Access) || Finding <- lists:sublist(Others, ?MAX_ROWS)],
    #{
        level => Level,
        what => cut(What),
        remedy => cut(Remedy),
        consequences => [cut(Text) || #{what := Text} <- Consequences],
        table => table(Subject)
    }.

cut(Text) ->
    case string:length(Text) > ?MAX_CHARS of
        true -> unicode:characters_to_binary([string:slice(Text, 0, ?MAX_CHARS), "..."]);
        false -> unicode:characters_to_binary(Text)
    end.

restrict(Finding, details) ->
    Finding;
restrict(#{id := Id} = Finding, summary) ->
    case barrel_p2p_page_findings:is_public(Finding) of
        true ->
            Finding;
        false ->
            Kind = binary:replace(atom_to_binary(Id), <<"_">>, <<" ">>, [global]),
            Finding#{what := Kind, remedy := <<"barrel_p2p doctor has the cause and the remedy">>}
    end.

table(token) -> tokens;
table(cluster) -> tokens;
table(members) -> members;
table(voters) -> voters;
table(joining) -> members;
table(allow) -> members;
table(mesh) -> members;
table(links) -> links;
table(paths) -> links;
table(path_faults) -> links;
table(map_file) -> maps;
table(maps) -> maps;
table(map_limits) -> maps;
table(map_returns) -> maps;
table(names) -> services;
table(groups) -> groups;
table(leaders) -> leaders;
table(placement) -> rings;
table(entities) -> entities;
table(raft) -> raft;
table(reminders) -> queues;
table(queues) -> queues;
table(workers) -> queues;
table(_AboutTheNode) -> undefined.
