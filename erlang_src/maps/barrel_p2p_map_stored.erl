%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Offers the maps in this node's file to the cluster before the application opens them, and
%%% fetches what chosen members have. The functions run in the caller, which may be killed.
%%%
%%% A <em>loaded</em> map exists only in the gossip node. The file has its id, but neither its name nor
%%% its options. It forgets no removal until {@link barrel_p2p_map:new/2} supplies them.
-module(barrel_p2p_map_stored).

%% API
-export([load/0, fetch/2, was_fetched/1, covers/2, flush/1]).
%% Internal
-export([reload/0]).

%% Delay before a request is repeated that found the gossip node busy or absent.
-define(RETRY_MS, 100).
%% No write has this id, so the reply is dropped.
-define(NO_CALLER, (1 bsl 63)).

%% @doc Waits until each map in the file is an announced replica. After an error, the maps that could
%% be read are loaded. A missing file is no error, nor is a disk that cannot be written.
-spec load() -> ok | {error, Text :: binary()}.
load() ->
    Load = fun(Node, Id) ->
        ok = barrel_p2p_map_sup:set_loaded(),
        request_load(Node, Id)
    end,
    case request(Load) of
        ok -> ok;
        {error, {disk, Text}} -> {error, Text}
    end.

%% @private Repeats an earlier {@link load/0} in a gossip node that has restarted. Does not block.
-spec reload() -> ok.
reload() ->
    case barrel_p2p_map_sup:is_loaded() of
        true -> barrel_p2p_gossip:run_async(fun(Node) -> request_load(Node, ?NO_CALLER) end);
        false -> ok
    end.

request_load(Node, Id) ->
    InMemory = lists:filter(fun is_in_memory/1, barrel_p2p_map_sup:names()),
    barrel_p2p_nif:map_load(Node, Id, lists:map(fun barrel_p2p_map_sup:id/1, InMemory)).

is_in_memory(Name) ->
    case barrel_p2p_map_sup:find(Name) of
        {ok, #{options := #{persist := false}}} -> true;
        _ -> false
    end.

%% @doc Waits until each loaded or open map has what one of `Preferred' had, or, if none of them keeps
%% it, what each of `Others' had. The entries of persistent maps are then on the disk, unless that
%% fails. The wait goes on while a limit keeps entries out.
%%
%% `source_lost': a member that is needed is unreachable, has restarted or has deleted the map.
%% `restarted': the gossip node of this node has restarted.
-spec fetch(Preferred :: [node()], Others :: [node()]) -> ok | {error, source_lost | restarted}.
fetch(Preferred, Others) ->
    GossipNode = barrel_p2p_map_sup:find_gossip_node(),
    Goal = {collect, to_sources(Preferred), to_sources(Others)},
    Maps = list_maps(),
    Ticket = barrel_p2p_map_goal:new_ticket(),
    Result = barrel_p2p_backoff:poll(fun(Open) -> collect(Open, Ticket, Goal) end, Maps, infinity),
    case barrel_p2p_map_sup:find_gossip_node() of
        GossipNode -> Result;
        _ -> {error, restarted}
    end.

%% @doc Whether {@link fetch/2} has completed a map since the application started.
-spec was_fetched(Map :: non_neg_integer()) -> boolean().
was_fetched(Map) ->
    barrel_p2p_map_sup:find_note(Map, was_fetched) =/= error.

%% @doc Whether a loaded or open map has the writes in the ranges of a mark. If not, it begins a
%% sync with the oldest replicas.
-spec covers(Map :: non_neg_integer(), Ranges :: binary()) -> boolean().
covers(Map, Ranges) ->
    %% with another node as the source, any sync with that node would reach the goal
    Goal = {fetch, atom_to_binary(node()), Ranges},
    pursue(Map, barrel_p2p_map_goal:new_ticket(), Goal) =:= reached.

to_sources(Nodes) ->
    [{atom_to_binary(Node, utf8), incarnation(Node)} || Node <- Nodes, Node =/= node()].

%% No member has the incarnation 0.
incarnation(Node) ->
    case barrel_p2p_directory:lookup(Node) of
        {ok, #{incarnation := Incarnation}} -> Incarnation;
        {error, not_found} -> 0
    end.

list_maps() ->
    ok = await_reload(barrel_p2p_map_sup:is_loaded()),
    {ok, Marks} = request(fun barrel_p2p_nif:map_marks/2),
    Open = lists:map(fun barrel_p2p_map_sup:id/1, barrel_p2p_map_sup:names()),
    lists:usort(Open ++ [Map || {Map, _} <- Marks]).

await_reload(true) ->
    _ = load(),
    ok;
await_reload(false) ->
    ok.

collect([], _Ticket, _Goal) ->
    {done, ok};
collect(Maps, Ticket, Goal) ->
    States = [{Map, pursue(Map, Ticket, Goal)} || Map <- Maps],
    case lists:keymember(source_lost, 2, States) of
        true ->
            {done, {error, source_lost}};
        false ->
            Done = [Map || {Map, reached} <- States],
            lists:foreach(fun flush/1, Done),
            lists:foreach(fun(Map) -> barrel_p2p_map_sup:set_note(Map, was_fetched, true) end, Done),
            {again, Maps -- Done}
    end.

pursue(Map, Ticket, Goal) ->
    case barrel_p2p_map_sup:find_pid(Map) of
        {ok, _} ->
            barrel_p2p_map_goal:pursue(Map, Ticket, Goal, infinity);
        error ->
            Pursue = fun(Node, Id) -> barrel_p2p_nif:map_pursue(Node, Id, Map, Ticket, Goal) end,
            {ok, Progress} = request(Pursue),
            Progress
    end.

%% @doc Waits until the entries of a map are on the disk. The gossip node logs an error, and repeats the write.
-spec flush(Map :: non_neg_integer()) -> ok.
flush(Map) ->
    _ = request(fun(Node, Id) -> barrel_p2p_nif:map_flush(Node, Id, Map) end),
    ok.

request(Fun) ->
    Requests = barrel_p2p_gossip:request_write(Fun, stored, gen_server:reqids_new()),
    case gen_server:receive_response(Requests, infinity, true) of
        {{reply, {error, Reason}}, _, _} when is_atom(Reason) -> repeat_request(Fun);
        {{reply, Result}, _, _} -> Result;
        {{error, _NoProcess}, _, _} -> repeat_request(Fun)
    end.

repeat_request(Fun) ->
    timer:sleep(?RETRY_MS),
    request(Fun).
