%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The supervisor of an application, with one child.
-module(test_supervisor).
-behaviour(supervisor).

-export([init/1]).

init(Child) ->
    {ok, {#{intensity => 10}, [Child]}}.
