%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc What happens inside the nodes of the demo; the story is in {@link demo}.
-module(demo_node).

%% API
-export([fingerprint/0, link_to/1, start_adder/1, finds/1, add/2, round_trips/2, holds/3, listen/0, heard/1, watch/0, told/2, subscribe/1]).

-define(WAIT_MS, 15000).

%% @doc The fingerprint of this node's public key.
-spec fingerprint() -> binary().
fingerprint() ->
    {ok, Key} = barrel_p2p_dist_auth:get_public_key(),
    hex(Key).

%% @doc What a peer has proven, over the link to it.
-spec link_to(node()) -> binary().
link_to(Node) ->
    Name = atom_to_binary(Node),
    [Key | _] = [Key || #{name := N, key := Key} <- barrel_p2p_endpoint:links(), N =:= Name],
    hex(Key).

%% @doc A service that adds.
-spec start_adder(Name :: term()) -> ok.
start_adder(Name) ->
    barrel_p2p:register_service(Name, spawn(fun() -> adder(0) end), #{}).

%% @doc Whether a service is seen here.
-spec finds(Name :: term()) -> boolean().
finds(Name) ->
    barrel_p2p:whereis_service(Name) =/= {error, not_found}.

adder(Sum) ->
    receive
        {add, N, From} ->
            From ! {self(), Sum + N},
            adder(Sum + N)
    end.

%% @doc Has it add.
-spec add(pid(), integer()) -> integer().
add(Adder, N) ->
    Adder ! {add, N, self()},
    receive
        {Adder, Sum} -> Sum
    after ?WAIT_MS -> error({no_answer, Adder})
    end.

%% @doc Median of so many round trips, in microseconds.
-spec round_trips(pid(), pos_integer()) -> non_neg_integer().
round_trips(Adder, Count) ->
    Times = [element(1, timer:tc(fun() -> add(Adder, 0) end)) || _ <- lists:seq(1, Count)],
    lists:nth(Count div 2, lists:sort(Times)).

%% @doc Whether a key of a map has this value here.
-spec holds(barrel_p2p_map:name(), Key :: term(), Value :: term()) -> boolean().
holds(Map, Key, Value) ->
    barrel_p2p:map_get(Map, Key) =:= {ok, Value}.

%% @doc A process that keeps the broadcasts it gets.
-spec listen() -> pid().
listen() ->
    Pid = spawn(fun keeper/0),
    ok = barrel_p2p_plumtree:subscribe(Pid),
    Pid.

%% @doc The first of them.
-spec heard(pid()) -> term().
heard(Pid) ->
    ask(Pid, fun
        ({plumtree_broadcast, _}) -> true;
        (_) -> false
    end).

%% @doc A process that keeps the events of membership.
-spec watch() -> pid().
watch() ->
    subscribe(spawn(fun keeper/0)).

%% @private
-spec subscribe(pid()) -> pid().
subscribe(Pid) ->
    ok = barrel_p2p:subscribe(Pid),
    Pid.

%% @doc Waits for an event.
-spec told(pid(), barrel_p2p_events:event()) -> term().
told(Pid, Event) ->
    ask(Pid, fun(Message) -> Message =:= {barrel_p2p_event, Event} end).

keeper() ->
    receive
        {ask, Matches, From} -> From ! {self(), first(Matches, [])}
    end,
    keeper().

%% What does not match stays.
first(Matches, Others) ->
    receive
        Message ->
            case Matches(Message) of
                true ->
                    _ = [self() ! Other || Other <- Others],
                    Message;
                false ->
                    first(Matches, [Message | Others])
            end
    end.

ask(Pid, Matches) ->
    Pid ! {ask, Matches, self()},
    receive
        {Pid, Message} -> Message
    after ?WAIT_MS -> error(nothing_came)
    end.

hex(Key) ->
    string:lowercase(binary:encode_hex(barrel_p2p_dist_keys:fingerprint(Key))).
