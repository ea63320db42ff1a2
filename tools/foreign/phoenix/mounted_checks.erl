%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Opens the mounted live page of tools/foreign/phoenix.sh as a new viewer.
-module(mounted_checks).

%% API
-export([main/1]).

-import(page_browser, [await/2, command/3, evaluate/2]).

%% @doc Logs in, waits until a condition in JavaScript holds, and saves a picture. Crashes if it does not hold.
-spec main([string()]) -> no_return().
main([Program, Url, Condition, Picture]) ->
    Browser = page_browser:open(Program),
    Window = #{width => 1280, height => 1240, deviceScaleFactor => 1, mobile => false},
    command(Browser, 'Emulation.setDeviceMetricsOverride', Window),
    command(Browser, 'Emulation.setEmulatedMedia', #{features => [#{name => 'prefers-reduced-motion', value => reduce}]}),
    command(Browser, 'Emulation.setScrollbarsHidden', #{hidden => true}),
    page_browser:navigate(Browser, Url),
    await(Browser, "document.body?.dataset.status === 'live' && !summary.textContent.includes('checking')"),
    await(Browser, "document.querySelector('#traffic polyline').points.length > 4"),
    await(Browser, Condition),
    <<"/admin/cluster/,grid">> = evaluate(Browser, "[location.pathname, getComputedStyle(document.querySelector('main')).display]"),
    ok = page_browser:save_screenshot(Browser, Picture),
    page_browser:close(Browser),
    halt(0).
