%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Finds, checks and runs the Erlang examples of the manual. `ct/manual/manual_SUITE.erl' applies it to all pages.
%%%
%%% Every fenced block of the language `erlang' is handled according to its content:
%%%
%%% <ul>
%%% <li>A module is compiled, with warnings as errors, and loaded on both nodes of the suite's cluster.</li>
%%% <li>A `sys.config', a `{barrel_p2p, Env}' or keys of the configuration are validated by `barrel_p2p_config'. The
%%% `cluster_secret' `YOUR_SECRET', which readers must replace, is accepted.</li>
%%% <li>Terms of `rebar.config' and of an `.app.src' file are parsed. Any other constant term is an error.</li>
%%% <li>Everything else is evaluated as expressions. The final full stop is optional.</li>
%%% </ul>
%%%
%%% As in a shell, the blocks of a page share one process and their variables on each node. These are bound from the start:
%%% `Peer' is the name of the other node, and `MySupervisor' an empty supervisor. Both processes exit after the page.
%%% The pages share the cluster, so an example must leave its nodes joined and running.
%%%
%%% HTML comments on the lines directly above a block, one per line, change how it is handled:
%%%
%%% ```
%%% <!-- on: peer -->                      evaluate on the second node, where Peer is the first
%%% <!-- on: each -->                      evaluate on the first node, and then on the second
%%% <!-- on: Expression -->                evaluate on the node that this returns on the first
%%% <!-- before: Expressions -->           evaluate these first
%%% <!-- await: Expression -->             first wait until this is true, for example until gossip has arrived
%%% <!-- tested by: ct/some_SUITE.erl -->  that file runs the block, and must contain the path of the page
%%% '''
%%%
%%% The header of a module is a page too, and its verbatim blocks are its examples. A block that
%%% begins with the comment "On the other node" is evaluated on the second node.
-module(test_examples).

-export([run/1, examples/1, parse/1, check/2, compile/2, start_shell/1, eval/2, stop_shell/0]).
-export([public_modules/0, source/1]).
%% supervisor
-export([init/1]).

-export_type([example/0]).

-type example() :: #{line := pos_integer(), code := string(), marks := [{string(), string()}]}.

-define(SHELL, test_examples_shell).
-define(TIMEOUT_MS, 30000).
-define(MARKS, ["on", "before", "await", "tested by"]).
-define(PROJECT_KEYS, [deps, relx, profiles, plugins, project_plugins, erl_opts, shell, ct_opts, application, applications]).

%% @doc Evaluates each example in the caller, with a supervisor in the variable `MySupervisor'. An example that is a
%% module is loaded instead. Returns the number of examples.
-spec run(Page :: file:filename()) -> pos_integer().
run(Page) ->
    Examples = examples(Page),
    {ok, Supervisor} = supervisor:start_link(?MODULE, []),
    _ = [run_example(Code, Supervisor) || #{code := Code} <- Examples],
    ok = gen_server:stop(Supervisor),
    length(Examples).

run_example("-module" ++ _ = Code, _Supervisor) ->
    {ok, Module, Beam} = compile:forms(parse_forms(Code), [report, warnings_as_errors]),
    {module, Module} = code:load_binary(Module, "example", Beam);
run_example(Code, Supervisor) ->
    {value, _, _} = erl_eval:exprs(expressions(Code), [{'MySupervisor', Supervisor}]).

parse_forms(Text) ->
    [element(2, {ok, _} = erl_parse:parse_form(Tokens)) || Tokens <- split_at_dots(tokens(Text))].

%%%===================================================================
%%% Reading a page
%%%===================================================================

%% @doc Returns the examples of a page, whose path is relative to the project root.
-spec examples(Page :: file:filename()) -> [example()].
examples(Page) ->
    Lines = string:split(read(Page), "\n", all),
    Numbered = lists:enumerate([string:trim(Line, trailing) || Line <- Lines]),
    case filename:extension(Page) of
        ".erl" -> scan_header(Numbered);
        _ -> scan(Numbered, [])
    end.

%% @doc Returns the path of a module of the library, relative to the project root.
-spec source(module()) -> file:filename().
source(Module) ->
    Wildcard = "erlang_src/**/" ++ atom_to_list(Module) ++ ".erl",
    [File] = filelib:wildcard(Wildcard, test_os:source_root()),
    File.

%% @doc Returns the modules that ExDoc shows, sorted.
-spec public_modules() -> [module()].
public_modules() ->
    Options = [global, {capture, [1], list}],
    {match, Names} = re:run(read("docs/ex_doc.exs"), ":(barrel_p2p\\w*)", Options),
    lists:usort([list_to_atom(Name) || [Name] <- Names]).

read(File) ->
    {ok, Text} = file:read_file(filename:join(test_os:source_root(), File)),
    unicode:characters_to_list(Text).

scan([], _Marks) ->
    [];
scan([{Number, Line} | Lines], Marks) ->
    case {string:trim(Line), re:run(Line, "^ *<!-- ([a-z ]+): (.+) -->$", [unicode, {capture, [1, 2], list}])} of
        {"```erlang" ++ _, _} ->
            {Block, [_Fence | Rest]} = lists:splitwith(fun({_, Text}) -> string:trim(Text) =/= "```" end, Lines),
            Code = string:trim(lists:append([Text ++ "\n" || {_, Text} <- Block]), leading),
            [#{line => Number, code => Code, marks => lists:reverse(Marks)} | scan(Rest, [])];
        {_, {match, [Name, Value]}} ->
            scan(Lines, [{Name, Value} | Marks]);
        {_, nomatch} ->
            scan(Lines, [])
    end.

scan_header([{_, "-module" ++ _} | _]) ->
    [];
scan_header([{Number, "%%% ```"} | Lines]) ->
    {Block, Rest} = lists:splitwith(fun({_, Text}) -> Text =/= "%%% '''" end, Lines),
    Code = lists:append([string:slice(Text, length("%%% ")) ++ "\n" || {_, Text} <- Block]),
    [#{line => Number, code => Code, marks => header_marks(Code)} | scan_header(Rest)];
scan_header([_ | Lines]) ->
    scan_header(Lines).

header_marks("%% On the other node" ++ _) -> [{"on", "peer"}];
header_marks(_Code) -> [].

%% @doc Classifies the code of an example.
-spec parse(string()) -> {module, module()} | {terms, [term()]} | expressions.
parse(Code) ->
    case tokens(Code) of
        [{'-', _}, {atom, _, module}, {'(', _}, {atom, _, Module} | _] ->
            {module, Module};
        _ ->
            try
                {terms, [erl_parse:normalise(Expression) || Expression <- expressions(Code)]}
            catch
                error:{badarg, _NotConstant} -> expressions
            end
    end.

expressions(Code) ->
    lists:append([element(2, {ok, _} = erl_parse:parse_exprs(Tokens)) || Tokens <- split_at_dots(tokens(Code))]).

tokens(Code) ->
    {ok, Tokens, _} = erl_scan:string(Code),
    Tokens.

split_at_dots([]) ->
    [];
split_at_dots(Tokens) ->
    case lists:splitwith(fun(Token) -> element(1, Token) =/= dot end, Tokens) of
        {Form, [Dot | Rest]} -> [Form ++ [Dot] | split_at_dots(Rest)];
        {Form, []} -> [Form ++ [{dot, erl_anno:new(1)}]]
    end.

%%%===================================================================
%%% Checks that need no node
%%%===================================================================

%% @doc Checks the marks and terms of an example. Returns what remains to be done with it.
-spec check(Page :: file:filename(), example()) -> done | {module, module()} | expressions.
check(Page, #{code := Code, marks := Marks}) ->
    _ = [error({unknown_mark, Name}) || {Name, _} <- Marks, not lists:member(Name, ?MARKS)],
    case lists:keyfind("tested by", 1, Marks) of
        {_, File} ->
            string:find(read(File), Page) =/= nomatch orelse error({page_not_mentioned_in, File}),
            done;
        false ->
            case parse(Code) of
                {terms, Terms} -> check_terms(Terms);
                Kind -> Kind
            end
    end.

check_terms([[{_, _} | _] = SysConfig]) ->
    _ = [error({not_a_sys_config, Entry}) || Entry <- SysConfig, not is_application_env(Entry)],
    validate(proplists:get_value(barrel_p2p, SysConfig, []));
check_terms([{barrel_p2p, Env}]) ->
    validate(Env);
check_terms(Terms) ->
    validate([Term || Term <- Terms, not (is_tuple(Term) andalso lists:member(element(1, Term), ?PROJECT_KEYS))]).

is_application_env({Application, Env}) -> is_atom(Application) andalso is_list(Env);
is_application_env(_) -> false.

validate(Env) ->
    case barrel_p2p_config:validate([replace_placeholder(Entry) || Entry <- Env]) of
        {ok, _, []} -> done;
        {ok, _, Ignored} -> error({ignored_keys, Ignored});
        {error, Report} -> error(unicode:characters_to_binary(barrel_p2p_config:format_error(Report)))
    end.

replace_placeholder({cluster_secret, <<"YOUR_SECRET">>}) ->
    {cluster_secret, binary:encode_hex(crypto:strong_rand_bytes(32))};
replace_placeholder({Key, _} = Entry) when is_atom(Key) ->
    Entry;
replace_placeholder(Term) ->
    error({unknown_kind_of_term, Term}).

%% @doc Compiles an example that is a module. `File' is where its source is written.
-spec compile(example(), File :: file:filename()) -> binary().
compile(#{code := Code}, File) ->
    ok = file:write_file(File, unicode:characters_to_binary(Code)),
    case compile:file(File, [binary, return, warnings_as_errors]) of
        {ok, _, Beam, []} -> Beam;
        {error, Errors, Warnings} -> error({not_compiled, Errors ++ Warnings})
    end.

%%%===================================================================
%%% The process that evaluates a page, on a node of the cluster
%%%===================================================================

-spec start_shell(Peer :: node()) -> ok.
start_shell(Peer) ->
    Shell = spawn(fun() ->
        {ok, Supervisor} = supervisor:start_link(?MODULE, []),
        shell_loop([{'MySupervisor', Supervisor}, {'Peer', Peer}])
    end),
    true = register(?SHELL, Shell),
    ok.

%% @doc Evaluates the marks `before' and `await' in their order, and then the code, whose value it returns.
-spec eval(Code :: string(), Marks :: [{string(), string()}]) -> term().
eval(Code, Marks) ->
    lists:foreach(
        fun
            ({"before", Before}) -> eval(Before);
            ({"await", Condition}) -> ok = barrel_p2p_test_node:await(fun() -> eval(Condition) end, ?TIMEOUT_MS);
            ({"on", _}) -> ok
        end,
        Marks
    ),
    eval(Code).

eval(Code) ->
    Monitor = monitor(process, ?SHELL),
    ?SHELL ! {?SHELL, self(), Monitor, expressions(Code)},
    receive
        {Monitor, Value} ->
            demonitor(Monitor, [flush]),
            Value;
        {'DOWN', Monitor, process, _, Reason} ->
            error(Reason)
    after ?TIMEOUT_MS ->
        error({timeout, process_info(whereis(?SHELL), messages)})
    end.

shell_loop(Bindings) ->
    receive
        {?SHELL, From, Ref, Expressions} ->
            {value, Value, NewBindings} = erl_eval:exprs(Expressions, Bindings),
            From ! {Ref, Value},
            shell_loop(NewBindings)
    end.

-spec stop_shell() -> ok.
stop_shell() ->
    Monitor = monitor(process, ?SHELL),
    _ = [exit(Shell, kill) || Shell <- [whereis(?SHELL)], is_pid(Shell)],
    receive
        {'DOWN', Monitor, process, _, _} -> ok
    end.

init([]) ->
    {ok, {#{}, []}}.
