%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Checks the direction of the calls between the folders of `erlang_src', with xref, and that of
%%% the names of processes, in the abstract code.
-module(barrel_p2p_layers_tests).

-include_lib("eunit/include/eunit.hrl").

%% From the top. A folder calls only the rows below its own. "." holds the modules that are in no folder.
-define(LAYERS, [
    ["."],
    ["ops"],
    ["testing"],
    ["api"],
    ["entities", "jobs"],
    ["reminders"],
    ["children"],
    ["leaders"],
    ["rings"],
    ["voters"],
    ["services", "maps", "groups"],
    ["cluster"],
    ["carrier"],
    ["lifecycle"],
    ["transport"],
    ["base"]
]).

calls_go_down_and_no_cycle_leaves_a_folder_test_() ->
    {timeout, 300, fun() ->
        Folders = folders(),
        Calls = calls(Folders),
        ?assert(lists:member({barrel_p2p, barrel_p2p_gossip}, Calls)),
        case violations(Folders, Calls) of
            [] -> ok;
            Violations -> ?debugFmt("~n~ts", [[format(V, Folders) || V <- Violations]]), error({layers, Violations})
        end
    end}.

no_folder_names_a_process_of_a_higher_one_test_() ->
    {timeout, 300, fun() ->
        Folders = folders(),
        Code = maps:map(fun(Module, _Folder) -> read_code(Module) end, Folders),
        Owners = owners(Code),
        ?assertMatch(#{barrel_p2p_sup := _, barrel_p2p_voter_server := _, barrel_p2p_gossip := _}, Owners),
        %% the protocol lists names, and sends nothing to them
        ?assertEqual([], wrong_names(Folders, Owners, maps:remove(barrel_p2p_protocol, Code)))
    end}.

only_the_adapter_names_a_store_of_entities_test_() ->
    {timeout, 300, fun() ->
        Folders = folders(),
        Stores = ["entities/map_store", "entities/raft", "maps"],
        Naming = [
            {Module, Name}
         || {Module, "entities"} <- maps:to_list(Folders),
            Name <- atoms(read_code(Module)),
            Name =:= raft orelse lists:member(maps:get(Name, Folders, none), Stores)
        ],
        Allowed = [
            {barrel_p2p_entity_adapter, barrel_p2p_entity_map_adapter},
            {barrel_p2p_entity_adapter, barrel_p2p_raft_adapter},
            {barrel_p2p_entity_adapter, raft},
            %% for the directory of its file
            {barrel_p2p_entity_store_file, barrel_p2p_map_internal}
        ],
        ?assertEqual(Allowed, lists:usort(Naming))
    end}.

each_way_to_name_a_process_is_reported_test_() ->
    Folders = #{low => "base", high => "maps", beside => "groups"},
    Check = fun(Module, Text) ->
        {ok, Tokens, _} = erl_scan:string("f(X) -> " ++ Text ++ "."),
        {ok, Form} = erl_parse:parse_form(Tokens),
        wrong_names(Folders, #{high => high}, #{Module => [Form]})
    end,
    Wrong = ["high ! X", "whereis(high)", "gen_server:call({high, X}, a)", "[a, high]", "#{a => high}"],
    Right = ["high:f()", "fun high:f/0", "{high, 1, X}", "[low, high]"],
    [
        [?_assertEqual([{low, high, upward}], Check(low, Text)) || Text <- Wrong],
        [?_assertEqual([], Check(low, Text)) || Text <- Right],
        ?_assertEqual([{beside, high, sideways}], Check(beside, "high ! X")),
        ?_assertEqual([], Check(high, "high ! X"))
    ].

%% A release has only the applications that barrel_p2p.app names. `doctor' calls Mnesia only while that runs.
no_module_calls_another_application_of_otp_test() ->
    Others = [Dir || Dir <- filelib:wildcard(filename:join(code:lib_dir(), "*")), re:run(filename:basename(Dir), "^(erts|kernel|stdlib)-") =:= nomatch],
    Foreign = [list_to_atom(filename:basename(Beam, ".beam")) || Dir <- Others, Beam <- filelib:wildcard("ebin/*.beam", Dir)],
    ?assert(lists:member(crypto, Foreign)),
    Imports = fun(Module) ->
        {ok, {_, [{imports, Functions}]}} = beam_lib:chunks(code:which(Module), [imports]),
        lists:usort([Callee || {Callee, _, _} <- Functions])
    end,
    Calls = [{Module, Callee} || Module <- maps:keys(folders()), Callee <- Imports(Module), lists:member(Callee, Foreign)],
    ?assertEqual([], Calls -- [{barrel_p2p_doctor_settings, mnesia}]).

each_rule_reports_the_caller_and_the_callee_test_() ->
    Folders = #{
        barrel_p2p_sup => ".", other => ".", check => "ops", admin => "ops/admin", cli => "ops/cli", doctor => "ops/doctor",
        map => "maps", pg => "groups", log => "base", text => "base", stray => "misc"
    },
    Check = fun(Calls) -> violations(maps:remove(stray, Folders), Calls) end,
    [
        ?_assertEqual([], Check([{barrel_p2p_sup, admin}, {admin, check}, {cli, admin}, {map, log}, {log, text}, {text, log}])),
        ?_assertEqual([{log, map, upward}], Check([{log, map}])),
        ?_assertEqual([{map, pg, sideways}], Check([{map, pg}])),
        ?_assertEqual([{other, admin, calls_ops}], Check([{other, admin}])),
        ?_assertEqual([{admin, check, cycle}, {check, admin, cycle}], Check([{admin, check}, {check, admin}])),
        ?_assertEqual(
            [{admin, doctor, cycle}, {cli, admin, cycle}, {doctor, cli, cycle}],
            Check([{admin, doctor}, {doctor, cli}, {cli, admin}, {cli, log}])
        ),
        ?_assertError({folder_without_layer, "misc"}, violations(Folders, []))
    ].

%%%===================================================================
%%% The rules
%%%===================================================================

violations(Folders, Calls) ->
    Layers = maps:map(fun(_Module, Folder) -> layer(Folder) end, Folders),
    Wrong = [{Caller, Callee, Rule} || {Caller, Callee} <- Calls, Rule <- broken_rule(Caller, map_get(Caller, Layers), map_get(Callee, Layers))],
    %% A wrong direction closes many cycles, which would hide it in the report.
    Cycles = cycles(Calls -- [{Caller, Callee} || {Caller, Callee, _} <- Wrong]),
    lists:sort(Wrong ++ [{Caller, Callee, cycle} || {Caller, Callee} <- Cycles, map_get(Caller, Folders) =/= map_get(Callee, Folders)]).

wrong_names(Folders, Owners, Code) ->
    Plain = maps:without(maps:keys(Owners), Folders),
    Layer = fun(Module) -> layer(map_get(Module, Folders)) end,
    [
        {Module, Name, Rule}
     || {Module, Forms} <- maps:to_list(Code),
        Name <- lists:usort(names(Forms, Plain)),
        is_map_key(Name, Owners),
        Rule <- broken_rule(Module, Layer(Module), Layer(map_get(Name, Owners)))
    ].

%% The atoms that can stand for a process. The module of a call cannot, nor the tag of a tuple that
%% is longer than `{Name, Node}', nor a list that begins with a `Plain' module, which has no process.
names({atom, _, Name}, _Plain) -> [Name];
names({remote, _, {atom, _, _}, _Function}, _Plain) -> [];
names({function, {atom, _, _}, _Function, _Arity}, _Plain) -> [];
names({typed_record_field, Field, _Type}, Plain) -> names(Field, Plain);
names({tuple, _, [{atom, _, _} | [_, _ | _] = Fields]}, Plain) -> names(Fields, Plain);
names({cons, _, {atom, _, Module}, _}, Plain) when is_map_key(Module, Plain) -> [];
names(Code, Plain) -> lists:flatmap(fun(Part) -> names(Part, Plain) end, parts(Code)).

broken_rule(_Caller, Same, Same) -> [];
broken_rule(_Caller, {From, _}, {To, _}) when From > To -> [upward];
broken_rule(_Caller, {Row, _}, {Row, _}) -> [sideways];
broken_rule(Caller, _, {_, "ops"}) when Caller =/= barrel_p2p_app, Caller =/= barrel_p2p_sup -> [calls_ops];
broken_rule(_Caller, _, _) -> [].

layer(Folder) ->
    [Top | _] = filename:split(Folder),
    case [Row || {Row, Names} <- lists:enumerate(?LAYERS), lists:member(Top, Names)] of
        [Row] -> {Row, Top};
        [] -> error({folder_without_layer, Folder})
    end.

%% The calls that are part of a cycle.
cycles(Calls) ->
    Graph = digraph:new(),
    _ = [digraph:add_edge(Graph, digraph:add_vertex(Graph, Caller), digraph:add_vertex(Graph, Callee)) || {Caller, Callee} <- Calls],
    Components = digraph_utils:cyclic_strong_components(Graph),
    true = digraph:delete(Graph),
    [Call || Modules <- Components, {Caller, Callee} = Call <- Calls, lists:member(Caller, Modules), lists:member(Callee, Modules)].

format({Caller, Callee, Rule}, Folders) ->
    io_lib:format("~s (~s) calls ~s (~s): ~s~n", [Caller, map_get(Caller, Folders), Callee, map_get(Callee, Folders), rule(Rule)]).

rule(upward) -> "a folder calls only the folders below it";
rule(sideways) -> "the folders of one layer do not call each other";
rule(calls_ops) -> "only barrel_p2p_app and barrel_p2p_sup call ops";
rule(cycle) -> "no cycle of modules leaves a folder".

%%%===================================================================
%%% The sources
%%%===================================================================

folders() ->
    Files = filelib:wildcard("**/*.erl", filename:join(test_os:source_root(), "erlang_src")),
    maps:from_list([{list_to_atom(filename:basename(File, ".erl")), filename:dirname(File)} || File <- Files]).

read_code(Module) ->
    {ok, {_, [{abstract_code, {_, Forms}}]}} = beam_lib:chunks(code:which(Module), [abstract_code]),
    [Form || {function, _, _, _, _} = Form <- Forms] ++ [Form || {attribute, _, record, _} = Form <- Forms].

%% A registered name belongs to the module of that name, or else to the module that registers it.
owners(Code) ->
    Owner = fun
        (Name, _Module) when is_map_key(Name, Code) -> Name;
        (_Name, Module) -> Module
    end,
    Pairs = [{Name, Module} || {Module, Forms} <- maps:to_list(Code), Name <- registered_names(Forms)],
    maps:map(Owner, maps:from_list(Pairs)).

registered_names({call, _, _, [{tuple, _, [{atom, _, local}, {atom, _, Name}]} | _]}) -> [Name];
registered_names({call, _, {atom, _, register}, [{atom, _, Name}, _]}) -> [Name];
registered_names(Code) -> lists:flatmap(fun registered_names/1, parts(Code)).

atoms({atom, _, Atom}) -> [Atom];
atoms(Code) -> lists:flatmap(fun atoms/1, parts(Code)).

parts(Code) when is_tuple(Code) -> tuple_to_list(Code);
parts(Code) when is_list(Code) -> Code;
parts(_Leaf) -> [].

calls(Folders) ->
    %% The imports of a module omit `fun Module:Function/Arity', so the mode `modules' would miss calls.
    {ok, Server} = xref:start([{xref_mode, functions}]),
    try
        ok = xref:set_default(Server, [{warnings, false}, {verbose, false}]),
        _ = [{ok, Module} = xref:add_module(Server, code:which(Module)) || Module <- maps:keys(Folders)],
        {ok, Calls} = xref:q(Server, "strict ME ||| AM"),
        Calls
    after
        xref:stop(Server)
    end.
