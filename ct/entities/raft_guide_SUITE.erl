%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Follows "From a map to Raft" in docs/how-to/entities-in-raft.md, with the code of that page.
%%% A node's version is the number of its step, or 0 before the first one.
%%% tools/foreign/raft_release.sh runs the rest of the page on releases.
-module(raft_guide_SUITE).
-tier(ra).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([all/0, suite/0]).
-export([a_move_from_a_map_under_load_loses_no_update/1]).
%% On the nodes
-export([serve/3]).

-define(PAGE, "docs/how-to/entities-in-raft.md").
-define(ENTITIES, "docs/concepts/entities.md").
-define(SERVERS, [a, b, c]).
-define(WAIT_MS, 60000).
-define(CALLERS, 4).
%% Each caller sends at least this many requests to each combination of versions.
-define(REQUESTS, 40).
-define(PAUSE_MS, 100).

-record(caller, {
    id :: pos_integer(),
    versions = #{} :: #{node() => 0..5},
    sent = 0 :: non_neg_integer(),
    %% what this caller has put into each cart
    carts = #{} :: #{term() => list()}
}).

suite() ->
    [{timetrap, {minutes, 10}}].

all() ->
    [a_move_from_a_map_under_load_loses_no_update].

a_move_from_a_map_under_load_loses_no_update(Config) ->
    [A | _] = Nodes = [start(Config, Name, 0) || Name <- ?SERVERS],
    [ok = raft_nodes:await_ready(Node, ok) || Node <- Nodes],
    Untouched = maps:from_list([{{untouched, N}, [N]} || N <- lists:seq(1, 100)]),
    [[Item] = request(A, 0, Key, {add, Item}) || {Key, [Item]} <- maps:to_list(Untouched)],
    Seed = erlang:phash2(os:timestamp()),
    ct:log("seed ~w", [Seed]),
    Callers = [start_caller(Id, Seed) || Id <- lists:seq(1, ?CALLERS)],
    Before = route(Callers, maps:from_keys(Nodes, 0)),
    %% with each rollback that the page allows
    Steps = [
        {1, Nodes}, {0, [A]}, {1, [A]},
        {2, Nodes}, {1, [A]}, {2, [A]},
        {3, Nodes}, copy, {2, Nodes}, {3, Nodes}, copy,
        {5, Nodes}, delete_map
    ],
    lists:foldl(fun(Step, Versions) -> take(Step, Config, Callers, Versions) end, Before, Steps),
    Merge = fun(Caller, Carts) ->
        maps:merge_with(fun(_Key, Some, More) -> Some ++ More end, ask(Caller, stop), Carts)
    end,
    Expected = lists:foldl(Merge, Untouched, Callers),
    Check = fun(Key, Items) ->
        ?assertEqual(lists:sort(Items), lists:sort(request(A, 5, Key, items)), Key)
    end,
    maps:foreach(Check, Expected).

%%%===================================================================
%%% Deploys
%%%===================================================================

take(copy, _Config, _Callers, Versions) ->
    ok = cluster:call(hd(maps:keys(Versions)), cart_move, copy_all, []),
    Versions;
take(delete_map, _Config, Callers, Versions) ->
    [ok = cluster:call(Node, barrel_p2p, delete_map, [cart_states]) || Node <- maps:keys(Versions)],
    route(Callers, Versions);
take({Version, Nodes}, Config, Callers, Versions) ->
    Replace = fun(Node, Before) ->
        ct:log("~w gets the version ~w in ~w", [Node, Version, Before]),
        Others = route(Callers, maps:remove(Node, Before)),
        ok = drain(Node, lists:usort(maps:values(Others))),
        ok = cluster:call(Node, gen_server, stop, [raft_nodes]),
        ok = cluster:stop(Node, init_stop),
        [Name] = [Short || Short <- ?SERVERS, raft_nodes:name(Short) =:= Node],
        ok = raft_nodes:await_ready(start(Config, Name, Version), ok),
        route(Callers, Others#{Node => Version})
    end,
    lists:foldl(Replace, Versions, Nodes).

drain(Node, [5]) ->
    HasOnlyOldEntities = fun() ->
        {ok, Open} = cluster:call(Node, barrel_p2p, drain, [#{timeout => 1000}]),
        {Handovers, Rest} = maps:take(handovers, Open),
        case lists:usort([{Set, Step} || #{set := Set, step := Step} <- Handovers]) of
            [{{ring, map_carts, _}, no_successor}] -> {ok, Rest};
            Steps -> Steps
        end
    end,
    Expected = #{calls => [], streams => []},
    ?assertEqual({ok, Expected}, cluster:poll(HasOnlyOldEntities, ?WAIT_MS, 50));
drain(Node, _OtherVersions) ->
    Open = cluster:call(Node, barrel_p2p, drain, [#{timeout => ?WAIT_MS}]),
    ?assertEqual({ok, #{calls => [], streams => []}}, Open).

start(Config, Name, Version) ->
    Contacts = [raft_nodes:name(Other) || Other <- ?SERVERS -- [Name]],
    Env = [{contact_nodes, Contacts}, {min_members, majority}],
    Node = raft_nodes:boot(Config, Name, #{env => Env}),
    [load(Config, Node, Code) || Code <- modules(Version)],
    ok = cluster:call(Node, application, set_env, [configuration(Version)]),
    {ok, {_, New}} = cluster:call(Node, my_app_sup, init, [[]]),
    [
        {ok, _} = cluster:call(Node, supervisor, start_child, [raft_nodes, Child])
     || Child <- children(Version, New)
    ],
    Node.

load(Config, Node, Code) ->
    {module, Module} = test_examples:parse(Code),
    File = filename:join(?config(priv_dir, Config), atom_to_list(Module) ++ ".erl"),
    Beam = test_examples:compile(#{code => Code}, File),
    {module, Module} = cluster:call(Node, code, load_binary, [Module, File, Beam]).

%%%===================================================================
%%% The code of each version
%%%===================================================================

modules(Version) when Version =:= 0; Version =:= 5 ->
    [supervisor(), cart()];
modules(1) ->
    Cart = replace(cart(), "init\\(_Customer, new\\).*", sample("init(Key, new)")),
    [supervisor(), Cart, sample("-module(old_cart)")];
modules(_) ->
    [sample("-module(cart_move)") | modules(1)].

children(0, _New) -> [evaluate(replace(old_entities(), "old_cart", "shopping_cart"))];
children(5, New) -> New;
children(_, New) -> [evaluate(old_entities()) | New].

configuration(3) -> evaluate(sample("[{my_app,"));
configuration(_) -> [].

supervisor() ->
    Servers = io_lib:format("Servers = ~w,", [lists:map(fun raft_nodes:name/1, ?SERVERS)]),
    replace(sample(?ENTITIES, "-module(my_app_sup)"), "Servers = .*", Servers).

cart() ->
    sample(?ENTITIES, "-module(shopping_cart)").

old_entities() ->
    sample("barrel_p2p_entity:child_spec") ++ ".".

sample(Start) ->
    sample(?PAGE, Start).

sample(Page, Start) ->
    [Found] = [Code || #{code := Code} <- test_examples:examples(Page), lists:prefix(Start, Code)],
    Found.

replace(Code, Pattern, Replacement) ->
    [Before, After] = re:split(Code, Pattern, [{return, list}]),
    lists:flatten([Before, Replacement, After]).

evaluate(Code) ->
    {ok, Tokens, _} = erl_scan:string(Code),
    {ok, Expressions} = erl_parse:parse_exprs(Tokens),
    {value, Value, _} = erl_eval:exprs(Expressions, []),
    Value.

%%%===================================================================
%%% Callers, which send each request to any node, as a load balancer does
%%%===================================================================

start_caller(Id, Seed) ->
    spawn_link(fun() ->
        rand:seed(exsss, Seed + Id),
        run_caller(#caller{id = Id}, infinity)
    end).

route(Callers, Versions) ->
    cluster:parallel([fun() -> ok = ask(Caller, {route, Versions}) end || Caller <- Callers]),
    Versions.

ask(Caller, Request) ->
    gen_server:call(Caller, Request, infinity).

run_caller(Caller, Pause) ->
    receive
        {'$gen_call', From, {route, Versions}} ->
            Routed = send_requests(?REQUESTS, Caller#caller{versions = Versions}),
            gen_server:reply(From, ok),
            run_caller(Routed, ?PAUSE_MS);
        {'$gen_call', From, stop} ->
            ct:log("~w requests", [Caller#caller.sent]),
            gen_server:reply(From, Caller#caller.carts)
    after Pause ->
        run_caller(send_requests(1, Caller), Pause)
    end.

send_requests(0, Caller) ->
    Caller;
send_requests(Count, #caller{id = Id, versions = Versions, sent = Sent, carts = Carts} = Caller) ->
    {Node, Version} = choose(maps:to_list(Versions)),
    Key = choose_key(Id, 1 + Sent div 20),
    {Request, Expected} = choose_request(Key, {Id, Sent}, maps:get(Key, Carts, [])),
    case request(Node, Version, Key, Request) of
        deleted ->
            ok;
        Items ->
            Own = [Item || {Owner, _} = Item <- Items, Owner =:= Id],
            ?assertEqual(Expected, Own, {Key, Request, Node, Versions})
    end,
    send_requests(Count - 1, Caller#caller{sent = Sent + 1, carts = Carts#{Key => Expected}}).

%% Each step has new keys, and returns to keys of earlier steps.
choose_key(Id, Newest) ->
    {choose([Id, Id, shared]), choose([Newest, rand:uniform(Newest)])}.

choose_request({Owner, _}, Item, Items) ->
    case {rand:uniform(5), Items} of
        {1, _} when Owner =/= shared -> {delete, []};
        {2, [Last | Earlier]} -> {{remove, Last}, Earlier};
        _ -> {{add, Item}, [Item | Items]}
    end.

choose(List) ->
    lists:nth(rand:uniform(length(List)), List).

request(Node, Version, Key, Request) ->
    cluster:call(Node, ?MODULE, serve, [Version, Key, Request]).

%% Returns the items after the request. A read after a delete would create the key again.
serve(Version, Key, delete) ->
    ok = send(Version, delete, [Key]),
    deleted;
serve(Version, Key, {remove, _} = Request) ->
    ok = send(Version, cast, [Key, Request]),
    serve(Version, Key, items);
serve(Version, Key, {add, _} = Request) ->
    ok = send(Version, call, [Key, Request]),
    serve(Version, Key, items);
serve(Version, Key, items) ->
    send(Version, call, [Key, items]).

send(Version, Function, Arguments) when Version < 2 -> send_directly(Function, [map_carts | Arguments]);
send(5, Function, Arguments) -> send_directly(Function, [carts | Arguments]);
send(_, Function, Arguments) -> apply(cart_move, Function, Arguments).

send_directly(call, Arguments) -> apply(barrel_p2p_entity, call, Arguments ++ [?WAIT_MS]);
send_directly(Function, Arguments) -> apply(barrel_p2p_entity, Function, Arguments).
