%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reads the failing jobs for the live page, from this node's copy of the queues. Runs in the caller.
-module(barrel_p2p_page_jobs).

%% API
-export([read/1]).

-export_type([jobs/0]).

-type jobs() :: #{total := non_neg_integer(), rows := [map()]}.

%% Per state, so that many jobs in one state do not hide those in the other.
-define(MAX_ROWS, 25).
-define(MAX_ERROR_CHARS, 300).

%% @doc Takes the rows of the queues, and lists the earliest jobs that are set aside or wait for a retry.
-spec read(Queues :: [#{retrying := non_neg_integer(), set_aside := non_neg_integer(), _ => _}]) -> jobs().
read(Queues) ->
    SetAside = count(set_aside, Queues),
    Retrying = count(retrying, Queues),
    Jobs = list(set_aside, SetAside) ++ list(retrying, Retrying),
    #{total => SetAside + Retrying, rows => lists:map(fun to_row/1, Jobs)}.

count(State, Queues) ->
    lists:sum([maps:get(State, Queue) || Queue <- Queues]).

%% A list scans all jobs of the cluster.
list(_State, 0) -> [];
list(State, _Count) -> barrel_p2p_job_list:list(all, State, ?MAX_ROWS).

to_row(#{queue := Queue, key := Key, state := State, attempts := Attempts} = Job) ->
    Id = barrel_p2p_job_list:to_id(Key),
    Command = ["barrel_p2p jobs retry ", barrel_p2p_admin_text:shell_word(Queue), " ", Id],
    Row = #{
        queue => barrel_p2p_admin_text:short_term(Queue),
        state => State,
        attempts => Attempts,
        next_ms => find_next_time(Job),
        retry => unicode:characters_to_binary(Command)
    },
    barrel_p2p_redact:choose(Row, Row#{key => barrel_p2p_admin_text:short_term(Key), error => format_error(Job)}).

find_next_time(#{state := retrying, at := At}) -> At;
find_next_time(#{state := set_aside}) -> undefined.

format_error(#{last_error := Text}) ->
    Line = barrel_p2p_text:line(Text),
    unicode:characters_to_binary(string:slice(Line, 0, ?MAX_ERROR_CHARS));
format_error(_Job) ->
    undefined.
