%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reads and takes over the duties of a voter: see {@link barrel_p2p_voter_machine}. The functions
%%% run in the caller, which may be killed.
%%%
%%% The listener of this module has the leases. It answers the calls `read_duties' and `{take_duties, Duties}'.
-module(barrel_p2p_voter_duties).

%% API
-export([prepare_answer/2, keep_silent/0]).

-type duties() :: barrel_p2p_voter_machine:duties().

%% @doc Takes these duties over, and returns what the answer to their step carries.
-spec prepare_answer(duties() | none, with_duties | without_duties) -> {ok, duties() | none} | error.
prepare_answer(TakeOver, Reply) ->
    case {take_over(TakeOver), Reply} of
        {ok, with_duties} ->
            read();
        {ok, without_duties} ->
            ok = flush_maps(),
            {ok, none};
        {error, _} ->
            error
    end.

%% @doc Makes this node grant no lease until all have ended that it does not know.
-spec keep_silent() -> ok.
keep_silent() ->
    %% a grantor that starts is silent too
    _ = call_grantor({take_duties, #{leases => [], silent_ms => infinity}}),
    ok.

%% The duties cover each vote that this node has given by an older value than the one that
%% `barrel_p2p_quorum' has now.
read() ->
    case call_grantor(read_duties) of
        {ok, #{fence := Fence} = Duties} ->
            Marks = [{atom_to_binary(node()), read_mark()}],
            {ok, Duties#{fence := max(Fence, barrel_p2p_quorum:inherited_fence()), marks => Marks}};
        error ->
            error
    end.

read_mark() ->
    InMemory = [Name || Name <- barrel_p2p_map_sup:names(), not barrel_p2p_map_sup:is_persistent(Name)],
    Skipped = lists:map(fun barrel_p2p_map_sup:id/1, InMemory),
    [Part || {Map, _Ranges} = Part <- barrel_p2p_map_mark:new(), not lists:member(Map, Skipped)].

%% Waits until this node honours the leases, and has the writes.
take_over(none) ->
    ok;
take_over(#{marks := Marks} = Duties) ->
    case call_grantor({take_duties, Duties}) =/= error andalso lists:all(fun fetch/1, Marks) of
        true -> ok;
        false -> error
    end.

%% One write with a time far in the future must not stop all changes until then.
fetch({Name, Mark}) ->
    case [Node || Node <- [node() | barrel_p2p_directory:members()], atom_to_binary(Node) =:= Name] of
        [Node] when Node =:= node() -> true;
        [Node] -> lists:member(barrel_p2p_map_mark:await(Node, Mark, infinity), [ok, {error, clock_ahead}]);
        _Unreachable -> false
    end.

flush_maps() ->
    Persistent = lists:filter(fun barrel_p2p_map_sup:is_persistent/1, barrel_p2p_map_sup:names()),
    lists:foreach(fun(Name) -> barrel_p2p_map_stored:flush(barrel_p2p_map_sup:id(Name)) end, Persistent).

call_grantor(Request) ->
    case barrel_p2p_listeners:find(?MODULE) of
        [Grantor] ->
            try
                {ok, gen_server:call(Grantor, Request, infinity)}
            catch
                exit:{_, {gen_server, call, _}} -> error
            end;
        [] ->
            error
    end.
