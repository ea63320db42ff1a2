%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Runs the calls that the driver writes to the standard input of a VM, each in its own process.
%%% The other functions are what an operator does or looks at on a node.
-module(shop_console).

%% API
-export([start/0, ready/0, command/2, doctor/0, losses/0, forget_all_but/1, view/0, usage/0]).
-export([has_quorum/0, count_snapshots/0, write_token/3]).

-define(COMMAND_MS, 90000).

-spec start() -> ok.
start() ->
    ok = shop_journal:load(),
    ok = logger:add_handler(journal, shop_journal, #{}),
    ok = logger:remove_handler(default),
    spawn(fun() -> serve(open_port({fd, 0, 1}, [in, binary, eof, {packet, 4}])) end),
    ok.

serve(Port) ->
    receive
        {Port, {data, Bytes}} ->
            {Call, Function} = binary_to_term(Bytes),
            spawn(fun() -> shop_journal:answer(Call, run(Function)) end),
            serve(Port);
        {Port, eof} ->
            ok
    end.

run({Module, Function, Arguments}) ->
    try
        {ok, apply(Module, Function, Arguments)}
    catch
        Class:Reason:Stack -> {error, {Class, Reason, Stack}}
    end.

-spec ready() -> ok | {error, [term()]}.
ready() ->
    case whereis(shop_customers) of
        undefined -> {error, [booting]};
        _ -> barrel_p2p:ready()
    end.

%% @doc Runs a command of the tool `barrel_p2p', without a VM for the tool.
-spec command(string(), [term()]) -> barrel_p2p_admin_commands:answer().
command(Name, Arguments) ->
    finish_command(barrel_p2p_admin_commands:run(Name, Arguments, ?COMMAND_MS)).

finish_command({error, Text}) -> {error, unicode:characters_to_binary(Text)};
finish_command({rows, Next}) -> {ok, collect_rows(Next())};
finish_command({slow, Work}) -> finish_command(Work());
finish_command(Answer) -> Answer.

collect_rows(done) -> [];
collect_rows({Rows, Next}) -> Rows ++ collect_rows(Next()).

%% @doc Returns the findings that make `barrel_p2p doctor' fail, and its notice of replaced members.
-spec doctor() -> [{Id :: atom(), What :: binary()}].
doctor() ->
    {_Status, Findings} = command("doctor", []),
    Serious = lists:filter(fun barrel_p2p_finding:needs_action/1, Findings),
    Replaced = [Notice#{id := members_replaced} || #{id := members_unreachable} = Notice <- Findings -- Serious],
    [{Id, unicode:characters_to_binary(What)} || #{id := Id, what := What} <- Serious ++ Replaced].

-spec has_quorum() -> boolean().
has_quorum() ->
    not lists:keymember(no_majority, 1, doctor()).

%% @doc Returns the losses of the map, with the ids or the count of each lost state.
-spec losses() -> [{shop_lists:name(), ListedAtMs :: integer(), [shop:id()] | non_neg_integer()}].
losses() ->
    case barrel_p2p_entity:losses(map_entities) of
        {ok, Losses} ->
            [{List, Seconds * 1000, summarize(Lost)} || #{key := List, at := Seconds, lost := Lost} <- Losses];
        {error, not_running} ->
            []
    end.

summarize({state, #{ids := Ids}}) -> Ids;
summarize({state, {count, Count}}) -> Count;
summarize(_DeletedOrUnknown) -> [].

%% @doc Returns the number of Raft's snapshots on the disk of this node.
-spec count_snapshots() -> non_neg_integer().
count_snapshots() ->
    length(filelib:wildcard("**/snapshots/*/snapshot.dat", os:getenv("BARREL_P2P_NODE_DIR"))).

%% @doc Forgets the unreachable members that have none of these names, and returns them.
-spec forget_all_but([node()]) -> [node()].
forget_all_but(Names) ->
    Former = barrel_p2p_voters:unreachable() -- Names,
    {_Need, Disks} = barrel_p2p_voters:absent(),
    All = lists:usort(Former ++ lists:map(fun erlang:binary_to_atom/1, Disks)) -- Names,
    [Node || Node <- All, barrel_p2p:forget(Node) =:= ok].

%% @doc Returns what this node sees of the cluster. {@link check_agreement} compares that.
-spec view() -> #{atom() => term()}.
view() ->
    Members = #{ready => ready(), members => lists:sort(barrel_p2p:members())},
    Channels =
        case shop:has(partial_mesh) of
            true -> #{};
            false -> #{nodes => lists:sort([node() | nodes()])}
        end,
    lists:foldl(fun maps:merge/2, Members, [Channels | lists:map(fun view/1, shop:setting(features))]).

view(names) -> shop_names:view();
view(groups) -> #{listeners => shop_groups:list_nodes()};
view(map) -> #{map => shop_prices:list()};
view(jobs) -> #{jobs => shop_jobs:list()};
view(reminders) -> #{reminders => shop_reminders:list()};
view(raft_entities) -> #{unhealthy_raft_servers => list_unhealthy_servers()};
view(_Feature) -> #{}.

list_unhealthy_servers() ->
    {ok, #{servers := Servers}} = barrel_p2p_raft:info(shop),
    Healthy = [
        Node
     || #{node := Node, health := ok, role := Role} <- Servers, lists:member(Role, [leader, follower])
    ],
    shop:setting(raft_servers) -- Healthy.

%% @doc Returns the resources that this VM and its disk use.
-spec usage() -> #{atom() => non_neg_integer()}.
usage() ->
    lists:foreach(fun load_modules/1, application:loaded_applications()),
    %% Elixir and the Ecto store run without their applications
    _ = [code:ensure_loaded(list_to_atom(Name)) || {"Elixir." ++ _ = Name, _File, false} <- code:all_available()],
    lists:foreach(fun erlang:garbage_collect/1, processes()),
    AddSize = fun(File, Sizes) -> [filelib:file_size(File) | Sizes] end,
    Sizes = filelib:fold_files(os:getenv("BARREL_P2P_NODE_DIR"), "", true, AddSize, []),
    {ok, Descriptors} = file:list_dir("/proc/self/fd"),
    #{
        os_pid => list_to_integer(os:getpid()),
        erlang_kib => erlang:memory(total) div 1024,
        processes => erlang:system_info(process_count),
        atoms => erlang:system_info(atom_count),
        descriptors => length(Descriptors),
        files => length(Sizes),
        disk_kib => lists:sum(Sizes) div 1024
    }.

%% A release loads all modules at its start. A late load would look like growth.
load_modules({Application, _Description, _Version}) ->
    {ok, Modules} = application:get_key(Application, modules),
    lists:foreach(fun code:ensure_loaded/1, Modules).

%% @doc Replaces a token file. Runs on the operator's machine, which has the authority.
-spec write_token(Authority :: file:filename(), map(), File :: string()) -> barrel_p2p_token:id().
write_token(Authority, Request, File) ->
    {ok, Token, #{id := Id}} = barrel_p2p_authority:create(Authority, Request),
    ok = file:write_file(File ++ ".new", Token),
    ok = file:change_mode(File ++ ".new", 8#600),
    ok = file:rename(File ++ ".new", File),
    Id.
