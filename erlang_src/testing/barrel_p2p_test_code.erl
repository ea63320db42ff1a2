%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Brings modules without a beam file, such as those of ExUnit, to the nodes of a test cluster.
%%%
%%% A VM does not keep the object code of a loaded module, so Elixir's compiler has to hand it over.
%%% The functions run in the test VM.
-module(barrel_p2p_test_code).

%% API
-export([keep/1, load_kept/1, explain_undef/1]).

%% @doc Keeps object code for the nodes that start from now on.
-spec keep(binary()) -> ok.
keep(Beam) ->
    {ok, {Module, _}} = beam_lib:chunks(Beam, []),
    persistent_term:put({?MODULE, Module}, Beam).

%% @doc Loads all kept modules on a node.
-spec load_kept(Peer :: pid()) -> ok.
load_kept(Peer) ->
    Load = fun({Module, Beam}) ->
        {module, Module} = peer:call(Peer, code, load_binary, [Module, "", Beam], infinity)
    end,
    lists:foreach(Load, [{Module, Beam} || {{?MODULE, Module}, Beam} <- persistent_term:get()]).

%% @doc Takes the stack of an `undef' on a node. Logs the remedy if only this VM has the module.
-spec explain_undef(Stack :: list()) -> ok.
explain_undef([{Fun, _Arguments, _Location} | _]) when is_function(Fun) ->
    {module, Module} = erlang:fun_info(Fun, module),
    maybe_report(Module);
explain_undef([{Module, _Function, _Arguments, _Location} | _]) ->
    maybe_report(Module);
explain_undef(_Stack) ->
    ok.

maybe_report(Module) ->
    IsKept = persistent_term:get({?MODULE, Module}, none) =/= none,
    HasFile = code:get_object_code(Module) =/= error,
    case erlang:module_loaded(Module) andalso not IsKept andalso not HasFile of
        true ->
            barrel_p2p_log:report(error, "test nodes cannot load a module that has no beam file", #{
                module => Module,
                remedy => <<
                    "in Elixir, write @after_compile :barrel_p2p_test_cluster in that module; "
                    "otherwise compile it into a directory of the code path"
                >>
            });
        false ->
            ok
    end.
