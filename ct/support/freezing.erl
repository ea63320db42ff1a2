%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Makes the VM of a node hang, while its Rust threads go on.
-module(freezing).

%% In the test
-export([freeze/2]).
%% On the nodes
-export([freeze_here/2]).

-define(WAIT_MS, 30000).

%% @doc Blocks all schedulers of a node, like a NIF that hangs while it holds a lock. Returns, when the
%% freeze starts, a linked process that exits when it ends.
-spec freeze(node(), Ms :: pos_integer()) -> pid().
freeze(Node, Ms) ->
    Peer = cluster:peer(Node),
    {ok, Cwd} = cluster:call(Node, file, get_cwd, []),
    MarkerFile = filename:join(Cwd, "freezes"),
    Frozen = spawn_link(fun() -> peer:call(Peer, ?MODULE, freeze_here, [MarkerFile, Ms], infinity) end),
    true = cluster:poll(fun() -> filelib:is_regular(MarkerFile) end, ?WAIT_MS, 5),
    Frozen.

-spec freeze_here(file:filename(), Ms :: pos_integer()) -> term().
freeze_here(MarkerFile, Ms) ->
    _ = erts_debug:set_internal_state(available_internal_state, true),
    ok = file:write_file(MarkerFile, <<>>),
    erts_debug:set_internal_state(block, Ms).
