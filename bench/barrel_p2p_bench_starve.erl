%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Limits the processor time of nodes with Linux's control groups, as the limit of a pod does.
%%% Needs root. The groups are removed when the calling process and the nodes have ended.
-module(barrel_p2p_bench_starve).

%% API
-export([limit/2]).

%% The kernel's smallest quota.
-define(QUOTA_US, 1000).
%% Kubernetes' period. A share under 10 millicores needs a longer one.
-define(PERIOD_US, 100000).
%% A group can be removed only when its node has ended.
-define(REMOVE,
    "cat >/dev/null; "
    "for group; do for _ in $(seq 40); do rmdir $group 2>/dev/null && break; sleep 0.1; done; done"
).

%% @doc Gives each of these processes its own group with this share of a processor.
-spec limit([OsPid :: string()], Millicores :: pos_integer()) -> ok.
limit(OsPids, Millicores) ->
    Groups = [{OsPid, group(OsPid)} || OsPid <- OsPids],
    Arguments = ["-c", ?REMOVE, "sh" | [Group || {_, Group} <- Groups]],
    _ = open_port({spawn_executable, "/bin/sh"}, [{args, Arguments}]),
    PeriodUs = max(?PERIOD_US, ceil(?QUOTA_US * 1000 / Millicores)),
    QuotaUs = PeriodUs * Millicores div 1000,
    Limit = fun({OsPid, Group}) ->
        ok = file:make_dir(Group),
        ok = set_quota(Group, QuotaUs, PeriodUs),
        ok = file:write_file(filename:join(Group, "cgroup.procs"), OsPid)
    end,
    lists:foreach(Limit, Groups).

group(OsPid) ->
    Name = "barrel_p2p_bench." ++ OsPid,
    case filelib:is_dir("/sys/fs/cgroup/cpu") of
        true -> filename:join("/sys/fs/cgroup/cpu", Name);
        false -> filename:join("/sys/fs/cgroup", Name)
    end.

set_quota(Group, QuotaUs, PeriodUs) ->
    Write = fun(File, Format, Values) ->
        file:write_file(filename:join(Group, File), io_lib:format(Format, Values))
    end,
    case filelib:is_file(filename:join(Group, "cpu.max")) of
        true ->
            Write("cpu.max", "~b ~b", [QuotaUs, PeriodUs]);
        false ->
            ok = Write("cpu.cfs_period_us", "~b", [PeriodUs]),
            Write("cpu.cfs_quota_us", "~b", [QuotaUs])
    end.
