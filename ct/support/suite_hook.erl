%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The Common Test hook of all suites: gives each case a cluster, and cleans up after suites, groups and cases.
%%%
%%% The hook adds these keys to the configuration before the suite's own `init_per_*' function runs:
%%%
%%% <ul>
%%% <li>`cluster': an empty {@link cluster} for each case, unless its group or suite has set this key.</li>
%%% <li>`owner': a process that lives as long as the case, group or suite. The configuration functions do not.</li>
%%% <li>`tier': `fast', `slow' or `ra', from the suite's attribute `-tier'. It selects the failure
%%% timeouts of clusters.</li>
%%% <li>`ordinary_buffers': the library of {@link ordinary_buffers} for the nodes, or `none'.</li>
%%% </ul>
%%%
%%% It also sets `data_dir' to the directory beside the source of the suite. Common Test looks beside
%%% the compiled module, which is not in the folder of its subject.
%%%
%%% On other systems than Linux it skips the cases that a suite names with `-linux_only([Case])', or `-linux_only(all)'.
%%% It skips the suites of the tier `ra' if that library is not in the code path.
%%%
%%% `rebar.config' and {@link suite_runner} install the hook.
-module(suite_hook).

%% API
-export([on_exit/2]).
%% Callbacks of Common Test
-export([init/2, terminate/1]).
-export([pre_init_per_suite/3, post_init_per_suite/4, post_end_per_suite/4]).
-export([pre_init_per_group/4, post_init_per_group/5, post_end_per_group/5]).
-export([pre_init_per_testcase/4, post_init_per_testcase/5, post_end_per_testcase/5]).

%% @doc Runs `Fun' when the case, group or suite of `Config' has ended, also after a failure, a skip or a timetrap. Funs
%% run in the order of these calls, so the cluster of a case stops first. An exception fails the case.
-spec on_exit(Config :: list(), fun(() -> term())) -> ok.
on_exit(Config, Fun) ->
    {owner, Owner} = lists:keyfind(owner, 1, Config),
    Owner ! {on_exit, Fun},
    ok.

%%%===================================================================
%%% Callbacks. The state maps each running suite, group and case to its owner.
%%%===================================================================

init(_Id, _Options) ->
    ok = test_vm:clear_environment(),
    {ok, #{}}.

terminate(Owners) ->
    lists:foreach(fun clean_up/1, maps:values(Owners)).

pre_init_per_suite(Suite, Config, Owners) ->
    Supported = skip_unless_supported(Suite, all, Config),
    Runnable = skip_without_ra(Suite, Supported),
    open(Suite, {suite, Suite}, add_buffers(Suite, Runnable), Owners).

post_init_per_suite(Suite, _Config, Result, Owners) ->
    close_unless_started({suite, Suite}, Result, Owners).

post_end_per_suite(Suite, Config, Result, Owners) ->
    close({suite, Suite}, Config, Result, Owners).

pre_init_per_group(Suite, Group, Config, Owners) ->
    open(Suite, {group, Group}, Config, Owners).

post_init_per_group(_Suite, Group, _Config, Result, Owners) ->
    close_unless_started({group, Group}, Result, Owners).

post_end_per_group(_Suite, Group, Config, Result, Owners) ->
    close({group, Group}, Config, Result, Owners).

pre_init_per_testcase(Suite, Case, Before, Owners) ->
    Supported = skip_unless_supported(Suite, Case, Before),
    {Config, Opened} = open(Suite, {testcase, Case}, Supported, Owners),
    case is_list(Config) andalso not lists:keymember(cluster, 1, Config) of
        true -> {[{cluster, cluster:new(Config)} | Config], Opened};
        false -> {Config, Opened}
    end.

post_init_per_testcase(_Suite, Case, _Config, Result, Owners) ->
    close_unless_started({testcase, Case}, Result, Owners).

post_end_per_testcase(_Suite, Case, Config, Result, Owners) ->
    close({testcase, Case}, Config, Result, Owners).

%%%===================================================================
%%% Internal
%%%===================================================================

skip_unless_supported(Suite, Case, Config) ->
    case os:type() =/= {unix, linux} andalso lists:member(Case, proplists:get_value(linux_only, Suite:module_info(attributes), [])) of
        true -> {skip, "needs Linux"};
        false -> Config
    end.

skip_without_ra(Suite, Config) ->
    case {tier(Suite), code:which(ra)} of
        {ra, non_existing} -> {skip, "needs ra: put `bash tools/with_ra.sh' before the command"};
        _ -> Config
    end.

add_buffers(Suite, Config) when is_list(Config) ->
    Library = ordinary_buffers:build(Suite, proplists:get_value(priv_dir, Config)),
    [{ordinary_buffers, Library} | Config];
add_buffers(_Suite, SkippedOrFailed) ->
    SkippedOrFailed.

open(Suite, Scope, Config, Owners) when is_list(Config) ->
    Owner = spawn(timer, sleep, [infinity]),
    WithData = lists:keystore(data_dir, 1, Config, {data_dir, data_dir(Suite)}),
    WithTier = lists:keystore(tier, 1, WithData, {tier, tier(Suite)}),
    {[{owner, Owner} | lists:keydelete(owner, 1, WithTier)], Owners#{Scope => Owner}};
open(_Suite, _Scope, SkippedOrFailed, Owners) ->
    {SkippedOrFailed, Owners}.

%% The lint reports a missing attribute.
tier(Suite) ->
    [Tier] = proplists:get_value(tier, Suite:module_info(attributes), [slow]),
    Tier.

data_dir(Suite) ->
    Source = proplists:get_value(source, Suite:module_info(compile)),
    filename:rootname(Source) ++ "_data/".

%% Common Test calls no end function after an init function that skipped or failed.
close_unless_started(_Scope, Result, Owners) when is_list(Result); Result =:= ok ->
    {Result, Owners};
close_unless_started(Scope, Result, Owners) ->
    close(Scope, [], Result, Owners).

%% The failure of a case is more telling than that of its clean-up, so it stays.
close(Scope, Config, Result, Owners) ->
    Errors = [Error || #{Scope := Owner} <- [Owners], Error <- clean_up(Owner)],
    case {Errors, proplists:get_value(tc_status, Config)} of
        {[], _} -> {Result, maps:remove(Scope, Owners)};
        {_, {failed, _}} -> {Result, maps:remove(Scope, Owners)};
        {_, _} -> {{fail, {clean_up, Errors}}, maps:remove(Scope, Owners)}
    end.

%% The mailbox of the owner holds the funs.
clean_up(Owner) ->
    {messages, Messages} = process_info(Owner, messages),
    Errors = lists:append([run(Fun) || {on_exit, Fun} <- Messages]),
    exit(Owner, kill),
    Errors.

run(Fun) ->
    try Fun() of
        _ -> []
    catch
        Class:Reason:Stack -> [{Class, Reason, Stack}]
    end.
