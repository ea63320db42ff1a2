%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The command-line tool. It turns its arguments into a request to a running node, and the reply into
%%% text and an exit code.
%%%
%%% This is the main module of the escript `barrel_p2p'. {@link barrel_p2p_cli_client} connects it to the node.
%%% {@link barrel_p2p_admin_commands} defines the commands, and {@link barrel_p2p_cli_show} formats the results.
-module(barrel_p2p_cli).

%% API
-export([main/0, main/1]).
%% Internal, exported for tests
-export([execute/1, parse/1, argument/2]).

-export_type([options/0]).

-type options() :: #{
    json := boolean(),
    erlang => true,
    any_member => boolean(),
    via => {tcp, {Host :: string(), inet:port_number()}},
    node := string() | undefined,
    timeout := pos_integer(),
    key_dir := string() | undefined
}.
-type parsed() ::
    {run, barrel_p2p_admin_commands:command(), Arguments :: [term()], options()}
    | {help, Prefix :: string()}
    | version
    | {usage_error, unicode:chardata()}.

-define(EXIT_OK, 0).
-define(EXIT_FAILED, 1).
-define(EXIT_USAGE, 2).
-define(EXIT_NO_NODE, 3).

%% Extra time for the node's reply, beyond the command's timeout.
-define(REPLY_MARGIN_MS, 30000).
%% The commands that a contact of a client token may answer. The others change or judge one node,
%% which the user must choose.
-define(FOR_ANY_MEMBER, [
    "status", "members", "services", "groups", "leaders", "rings", "entities", "reminders", "queues", "maps",
    "ping", "rpc", "monitor", "token list", "raft", "jobs", "jobs schedules", "jobs retry", "jobs cancel"
]).
%% The commands whose first argument may name the node that runs them.
-define(FOR_OWN_NODE, ["rpc", "remsh", "ping", "reachability"]).

%% @doc Entry point for `erl -run barrel_p2p_cli main -extra ARGUMENT...'.
-spec main() -> no_return().
main() ->
    main(init:get_plain_arguments()).

-spec main([string()]) -> no_return().
main(Words) ->
    ok = barrel_p2p_cli_dir:enter(),
    ok = barrel_p2p_cli_stdio:open(),
    halt(execute(Words)).

%% @private Runs a command line and returns its exit code.
-spec execute([string()]) -> non_neg_integer().
execute(Words) ->
    Parsed = parse(Words),
    Code = execute_parsed(Parsed),
    case barrel_p2p_cli_stdio:status() of
        ok -> Code;
        {error, Reason} -> handle_lost_output(Reason, Parsed, Code)
    end.

%% A reader such as `head' closes its pipe on purpose. A new token has no other copy, though.
handle_lost_output(Reason, Parsed, Code) ->
    case Reason =:= epipe andalso not creates_token(Parsed) of
        true ->
            Code;
        false ->
            print_error(barrel_p2p_cli_stdio:format_error(Reason)),
            max(Code, ?EXIT_FAILED)
    end.

creates_token({run, {"token create", _, _, _, _}, _, _}) -> true;
creates_token(_Parsed) -> false.

execute_parsed(Parsed) ->
    case Parsed of
        {help, Prefix} ->
            print(barrel_p2p_cli_help:text(Prefix)),
            ?EXIT_OK;
        version ->
            _ = application:load(barrel_p2p),
            {ok, Version} = application:get_key(barrel_p2p, vsn),
            print(["barrel_p2p ", Version, "\n"]),
            ?EXIT_OK;
        {usage_error, Why} ->
            print_error([Why, "; see barrel_p2p --help"]),
            ?EXIT_USAGE;
        {run, {Name, _, Shape, _, _} = Command, Arguments, Options} ->
            case barrel_p2p_cli_token:runs_here(Command, Arguments) of
                true -> handle_answer(barrel_p2p_cli_token:run(Name, Arguments, Options), own_shape(Name, Shape), Options);
                false -> run(Name, Arguments, Shape, choose_node(Name, Arguments, Options))
            end
    end.

%% An authority does not know the members.
own_shape("token list", Columns) -> (Columns -- [members, last_client, client_address]) ++ [client, created];
own_shape(_Name, Shape) -> Shape.

%% Of several local nodes, the target of a call or a shell serves the command itself.
choose_node(Command, [Target | _], #{node := undefined} = Options) when
    Command =:= "rpc" orelse Command =:= "remsh", not is_map_key(via, Options)
->
    Name = unicode:characters_to_list(Target),
    case os:getenv("RELEASE_NODE", "") =:= "" andalso barrel_p2p_admin_socket:find(Name) of
        {ok, Socket, Node} ->
            ok = gen_tcp:close(Socket),
            Options#{node := atom_to_list(Node)};
        _ ->
            Options
    end;
choose_node(_Command, _Arguments, Options) ->
    Options.

%% All nodes of a release have the same name before the `@'. That name means the local node, or the
%% one that the user has chosen, but never a contact that happened to answer.
complete_target(_Command, Arguments, {{process, _}, _Node}, #{node := undefined}) ->
    Arguments;
complete_target(Command, Arguments, {_Connection, Node}, _Options) ->
    [Short | _] = binary:split(atom_to_binary(Node), <<"@">>),
    case {lists:member(Command, ?FOR_OWN_NODE), Arguments} of
        {true, [Short | Others]} -> [atom_to_binary(Node) | Others];
        _ -> Arguments
    end.

%% With a token or `--via' a shell needs no local node: its target supplies the settings.
run("remsh", [Target], Shape, #{node := Given} = Options) ->
    Node =
        case Given =:= undefined andalso (is_map_key(via, Options) orelse has_only_token()) of
            true -> unicode:characters_to_list(Target);
            false -> Given
        end,
    request("remsh", [re:replace(Target, "^([^:]*):[0-9]+$", "\\1", [{return, binary}])], Shape, Options#{node := Node});
run(Name, Arguments, Shape, Options) ->
    request(Name, Arguments, Shape, Options#{any_member => lists:member(Name, ?FOR_ANY_MEMBER)}).

has_only_token() ->
    barrel_p2p_cli_client:has_token() andalso element(1, barrel_p2p_admin_socket:find(undefined)) =:= error.

request(Name, Arguments, Shape, #{node := Node} = Options) ->
    %% JSON and the metrics are read by programs, and are the same for every node.
    case connect(Node, Options, not maps:get(json, Options) andalso not is_map_key(erlang, Options) andalso Shape =/= text) of
        {ok, Socket, Reached} ->
            Completed = complete_target(Name, Arguments, {Socket, Reached}, Options),
            WithNode = Options#{node := atom_to_list(Reached)},
            case resolve_file(Completed, Socket) of
                {ok, Resolved} ->
                    send_request(Socket, Name, Resolved, Shape, WithNode);
                {error, Why} ->
                    print_error(Why),
                    ?EXIT_USAGE
            end;
        {error, Why} ->
            print_error(Why),
            ?EXIT_NO_NODE
    end.

%% The node opens the file. It has another working directory, and may be on another machine.
resolve_file(Arguments, Socket) ->
    case {lists:keyfind(file, 1, Arguments), Socket} of
        {false, _} ->
            {ok, Arguments};
        {{file, <<"/", _/binary>>}, _} ->
            {ok, Arguments};
        {{file, _}, {process, _}} ->
            {error, "FILE is on the machine of the node: over the network, give its absolute path"};
        {{file, File}, _} ->
            {ok, lists:keyreplace(file, 1, Arguments, {file, filename:absname(File)})}
    end.

send_request(Socket, Name, Arguments, Shape, #{timeout := Timeout} = Options) ->
    _ = barrel_p2p_admin_socket:send(Socket, {Name, Arguments, Timeout}),
    Reply = barrel_p2p_admin_socket:recv(Socket, Timeout + ?REPLY_MARGIN_MS),
    Code = handle_reply(Reply, Socket, Timeout + ?REPLY_MARGIN_MS, Shape, Options),
    case is_empty_table(Reply, Shape, Options) of
        true -> print_error(explain_empty(Name, Arguments));
        false -> ok
    end,
    Code.

connect(Name, Options, AsksSyntax) ->
    case barrel_p2p_cli_client:connect(Name, Options) of
        {ok, Socket, _Node} = Found when AsksSyntax ->
            _ = barrel_p2p_admin_socket:send(Socket, syntax),
            case barrel_p2p_admin_socket:recv(Socket, ?REPLY_MARGIN_MS) of
                {ok, {syntax, Syntax}} ->
                    ok = barrel_p2p_text:set_syntax(Syntax),
                    Found;
                {error, Reason} ->
                    {error, ["the node did not answer: ", format_error(Reason)]}
            end;
        Found ->
            Found
    end.

is_empty_table({ok, {_, []}}, {sections, _, _}, #{json := false}) -> true;
is_empty_table({ok, {_, []}}, Shape, #{json := false}) -> is_list(Shape);
is_empty_table(_Reply, _Shape, _Options) -> false.

explain_empty("drain", _) -> "no work is open";
explain_empty(Command, Arguments) -> [lists:join(" ", [Command | [Text || <<Text/binary>> <- Arguments]]), ": none found"].

handle_reply(Reply, Socket, Wait, Shape, Options) ->
    case Reply of
        {ok, {ok, Data}} when Shape =:= shell ->
            {ok, Code} = barrel_p2p_cli_shell:run(Data, with_via(Options)),
            Code;
        {ok, {event, Data}} ->
            show({event, Shape}, Data, Options),
            case barrel_p2p_cli_stdio:status() of
                ok ->
                    Next = barrel_p2p_admin_socket:recv(Socket, infinity),
                    handle_reply(Next, Socket, infinity, Shape, Options);
                {error, _} ->
                    ?EXIT_OK
            end;
        {ok, {part, Rows}} ->
            receive_parts(Socket, Wait, Shape, Options, first_part(Rows, Shape, Options));
        {ok, working} ->
            handle_reply(barrel_p2p_admin_socket:recv(Socket, Wait), Socket, Wait, Shape, Options);
        {ok, Answer} ->
            handle_answer(Answer, Shape, Options);
        {error, Reason} ->
            report_no_reply(Reason)
    end.

%% A `tcp:' contact of the token acts as `--via'.
with_via(Options) ->
    case application:get_env(barrel_p2p, via) of
        {ok, {tcp, _} = Via} -> Options#{via => Via};
        _ -> Options
    end.

handle_answer({error, Why}, _Shape, _Options) ->
    print_error(Why),
    ?EXIT_FAILED;
handle_answer({unreachable, Why}, _Shape, _Options) ->
    print_error(Why),
    ?EXIT_NO_NODE;
handle_answer({Outcome, Data}, Shape, Options) ->
    show(Shape, Data, Options),
    maps:get(Outcome, #{ok => ?EXIT_OK, failed => ?EXIT_FAILED, no_node => ?EXIT_NO_NODE}).

%% JSON is printed part by part. A table is printed at the end, because any row can widen a column.
receive_parts(Socket, Wait, Shape, Options, Shown) ->
    case barrel_p2p_admin_socket:recv(Socket, Wait) of
        {ok, {part, Rows}} -> receive_parts(Socket, Wait, Shape, Options, next_part(Rows, Shape, Shown));
        {ok, {ok, []}} -> last_part(Shown);
        {error, Reason} -> report_no_reply(Reason)
    end.

first_part(Rows, _Shape, #{json := true}) ->
    print(["[", barrel_p2p_cli_show:json_rows(Rows)]),
    json;
first_part(Rows, Shape, #{json := false}) ->
    [barrel_p2p_cli_show:cells(Shape, Rows), barrel_p2p_cli_show:head(Shape)].

next_part(Rows, _Shape, json) ->
    print([",", barrel_p2p_cli_show:json_rows(Rows)]),
    json;
next_part(Rows, Shape, Table) ->
    [barrel_p2p_cli_show:cells(Shape, Rows) | Table].

last_part(json) ->
    print("]\n"),
    ?EXIT_OK;
last_part(Table) ->
    lists:foreach(fun print/1, barrel_p2p_cli_show:aligned(lists:append(lists:reverse(Table)))),
    ?EXIT_OK.

report_no_reply(Reason) ->
    print_error(["the node did not answer: ", format_error(Reason)]),
    ?EXIT_NO_NODE.

format_error(closed) -> "it has stopped, or closed the connection";
format_error(timeout) -> "it is frozen or overloaded";
format_error(Reason) -> inet:format_error(Reason).

show(_Shape, Data, #{json := true}) ->
    print([barrel_p2p_cli_show:json(Data), "\n"]);
show([_ | _] = Keys, #{notes := Notes} = Data, Options) ->
    show(Keys, maps:remove(notes, Data), Options),
    lists:foreach(fun print_error/1, Notes);
show(Shape, Data, #{json := false}) ->
    print(barrel_p2p_cli_show:text(Shape, Data)),
    lists:foreach(fun print_error/1, barrel_p2p_cli_show:notes(Shape, Data)).

print(Text) ->
    barrel_p2p_cli_stdio:print(Text).

print_error(Text) ->
    barrel_p2p_cli_stdio:print_error(Text).

%%%===================================================================
%%% Argument parsing
%%%===================================================================

%% @private
-spec parse([string()]) -> parsed().
parse(Words) ->
    %% Checked first, because errors repeat their argument.
    case [Word || Word <- Words, is_list(Word), re:run(Word, "bp2p_token_[\\w-]{40}", [unicode]) =/= nomatch] of
        [] -> parse(Words, [], #{}, #{json => false, node => undefined, timeout => 10000, key_dir => undefined});
        _ -> {usage_error, "a token is no argument, because other users can read those: token show reads it from standard input and prints its id"}
    end.

%% `Positional' collects the other words in reverse. `Own' holds the command-specific options.
parse(["--help" | _], Positional, _, _) ->
    {help, lists:flatten(lists:join(" ", lists:reverse(Positional)))};
parse([Word | Words], [], Own, Options) when Word =:= "help"; Word =:= "-h" ->
    parse(Words ++ ["--help"], [], Own, Options);
parse([Word | _], [], _, _) when Word =:= "--version"; Word =:= "version" ->
    version;
parse(["-n", Name | Words], Positional, Own, Options) ->
    parse(["--node", Name | Words], Positional, Own, Options);
parse(["-h" | _], Positional, Own, Options) ->
    parse(["--help"], Positional, Own, Options);
parse(["--json" | Words], Positional, Own, Options) ->
    parse(Words, Positional, Own, Options#{json := true});
parse(["--erlang" | Words], Positional, Own, Options) ->
    parse(Words, Positional, Own, Options#{erlang => true});
parse(["--node", Name | Words], Positional, Own, Options) ->
    parse(Words, Positional, Own, Options#{node := Name});
parse(["--key-dir", Dir | Words], Positional, Own, Options) ->
    parse(Words, Positional, Own, Options#{key_dir := filename:absname(barrel_p2p_cli_dir:resolve(Dir))});
parse(["--via", Via | Words], Positional, Own, Options) ->
    case [argument(endpoint, Address) || "tcp:" ++ Address <- [Via]] of
        [{ok, Endpoint}] -> parse(Words, Positional, Own, Options#{via => {tcp, Endpoint}});
        _ -> {usage_error, "--via needs tcp:HOST:PORT"}
    end;
parse(["--timeout", Time | Words], Positional, Own, Options) ->
    case parse_seconds(Time) of
        {ok, Seconds} when Seconds =< 86400 -> parse(Words, Positional, Own, Options#{timeout := Seconds * 1000});
        _ -> {usage_error, "--timeout needs a number of seconds, or a time such as 90s or 5m, up to a day"}
    end;
parse(["--" ++ _ = Option | Words], Positional, Own, Options) ->
    All = [Spec || {_, Specs, _, _, _} <- barrel_p2p_admin_commands:table(), Spec <- options(Specs)],
    Known = [Spec || Spec <- All, barrel_p2p_cli_help:option(Spec) =:= Option],
    case {Known, Words, string:split(Option, "=")} of
        {_, _, [Before, Value]} ->
            parse([Before, Value | Words], Positional, Own, Options);
        {[{flag, Key} | _], _, _} ->
            parse(Words, Positional, Own#{Key => true}, Options);
        {[{contacts, Key} | _], [Text | Rest], _} ->
            Contacts = [unicode:characters_to_binary(Contact) || Contact <- string:lexemes(Text, ", ")],
            case Contacts of
                [] -> {usage_error, [Option, " is empty"]};
                _ -> parse(Rest, Positional, Own#{Key => maps:get(Key, Own, []) ++ Contacts}, Options)
            end;
        {[{_, Key} | _], [_ | _], _} when is_map_key(Key, Own) ->
            {usage_error, [Option, " is given twice"]};
        {[{Kind, Key} | _], [Text | Rest], _} ->
            case value(Kind, Text) of
                {ok, Value} -> parse(Rest, Positional, Own#{Key => Value}, Options);
                {error, Needed} -> {usage_error, [Option, " needs ", Needed]}
            end;
        _ ->
            {usage_error, ["there is no option ", Option, ", or it lacks its value"]}
    end;
parse([Word | Words], Positional, Own, Options) ->
    parse(Words, [Word | Positional], Own, Options);
parse([], [], _, _) ->
    {help, ""};
parse([], Positional, Own, Options) ->
    command(lists:reverse(Positional), Own, Options).

options(Specs) ->
    [Option || {required, Option} <- Specs] ++ [Option || {Kind, _} = Option <- Specs, Kind =/= optional, Kind =/= required].

value(number, Text) ->
    case number(Text, 0, 1000000) of
        {ok, _} = Ok -> Ok;
        error -> {error, "a number"}
    end;
value(time, Text) ->
    Units = #{"s" => 1, "m" => 60, "h" => 3600, "d" => 86400},
    case string:to_integer(Text) of
        {Number, Unit} when is_integer(Number), Number > 0, is_map_key(Unit, Units) -> {ok, Number * map_get(Unit, Units)};
        _ -> {error, "a number with one of the units s, m, h and d, such as 90d"}
    end;
%% An unset variable of the shell must not lift a limit.
value(_Kind, "") ->
    {error, "a value that is not empty"};
value(Kind, Path) when Kind =:= dir; Kind =:= file ->
    {ok, unicode:characters_to_binary(barrel_p2p_cli_dir:resolve(Path))};
value(_Kind, Text) ->
    {ok, unicode:characters_to_binary(Text)}.

parse_seconds(Text) ->
    case string:to_integer(Text) of
        {_, ""} -> value(time, Text ++ "s");
        _ -> value(time, Text)
    end.

number(Text, Min, Max) ->
    case string:to_integer(Text) of
        {Number, ""} when is_integer(Number), Number >= Min, Number =< Max -> {ok, Number};
        _ -> error
    end.

command(Words, Own, Options) ->
    Matching = [
        Command
     || Command <- barrel_p2p_admin_commands:table(), lists:prefix(split_name(Command), Words)
    ],
    %% The longest name wins: `raft add' begins with the command `raft'.
    case lists:reverse(lists:keysort(1, Matching)) of
        [{Name, Specs, _, _, _} = Command | _] ->
            Rest = Words -- split_name(Command),
            Allowed = [Key || {_, Key} <- options(Specs)],
            Missing = [Spec || {required, {_, Key}} = Spec <- Specs, not is_map_key(Key, Own)],
            case {arguments(Specs, Rest), maps:keys(Own) -- Allowed, Missing} of
                {{error, Why}, _, _} -> {usage_error, Why};
                {_, [Key | _], _} -> {usage_error, [Name, " has no option ", barrel_p2p_cli_help:option({flag, Key})]};
                {_, [], [_ | _]} -> {usage_error, [Name, " needs", barrel_p2p_cli_help:usage(Missing)]};
                {{ok, Arguments}, [], []} -> check_trusted_name({run, Command, Arguments ++ [Own || Own =/= #{}], Options})
            end;
        [] ->
            {usage_error, ["there is no command ", lists:join(" ", Words)]}
    end.

split_name({Name, _, _, _, _}) ->
    string:lexemes(Name, " ").

%% A key must not be placed under a guessed host.
check_trusted_name({run, {"trust " ++ _, _, _, _, _}, [<<Name/binary>> | _], _} = Run) ->
    case binary:match(Name, <<"@">>) of
        nomatch -> {usage_error, [Name, " is not a node name: name@host"]};
        _ -> Run
    end;
check_trusted_name(Run) ->
    Run.

arguments([{Kind, _} | Types], Words) when Kind =/= optional ->
    arguments(Types, Words);
arguments([], []) ->
    {ok, []};
arguments([{optional, _} | _], []) ->
    {ok, []};
arguments([{optional, Type} | Types], Words) ->
    arguments([Type | Types], Words);
arguments([Type | _], []) ->
    {error, [barrel_p2p_cli_help:placeholder(Type), " is missing"]};
arguments([], [Word | _]) ->
    {error, ["one argument too many: ", Word]};
%% a key may be given as pairs of hex digits separated by spaces
arguments([key | Types], [Word, Next | Words]) when length(Word) =:= 2 ->
    arguments([key | Types], [lists:flatten(lists:join(" ", [Word, Next | Words]))]);
arguments([Type | Types], [Word | Words]) ->
    case {argument(Type, Word), arguments(Types, Words)} of
        {{ok, Argument}, {ok, Arguments}} -> {ok, [Argument | Arguments]};
        {{error, _} = Error, _} -> Error;
        {_, Error} -> Error
    end.

%% @private Converts an argument for the request. Values that may contain new atoms are sent as binaries.
-spec argument(barrel_p2p_admin_commands:argument(), string()) -> {ok, term()} | {error, unicode:chardata()}.
argument(node, Word) ->
    case {string:split(Word, "@", all), length(Word) < 256} of
        {[[_ | _]], true} -> {ok, unicode:characters_to_binary(Word)};
        {[[_ | _], [_ | _]], true} -> {ok, unicode:characters_to_binary(Word)};
        _ -> {error, [Word, " is not a node name: name@host"]}
    end;
argument(endpoint, Word) ->
    case string:split(Word, ":", trailing) of
        [[_ | _] = Host, Port] ->
            case string:to_integer(Port) of
                {Number, ""} when Number > 0, Number < 65536 -> {ok, {string:trim(Host, both, "[]"), Number}};
                _ -> {error, [Port, " is not a port"]}
            end;
        _ ->
            {error, [Word, " is not an address: host:port"]}
    end;
argument(file, Word) when Word =:= ""; Word =:= "-" ->
    {error, "FILE must be the name of a file"};
argument(file, Word) ->
    {ok, {file, unicode:characters_to_binary(barrel_p2p_cli_dir:resolve(Word))}};
argument(dir, [_ | _] = Word) ->
    {ok, unicode:characters_to_binary(barrel_p2p_cli_dir:resolve(Word))};
argument(key, Word) ->
    barrel_p2p_cli_key:read(Word);
argument(arguments, Word) ->
    case erl_scan:string(Word ++ ".") of
        {ok, Tokens, _} ->
            case erl_parse:parse_term(Tokens) of
                {ok, Terms} when is_list(Terms) -> {ok, term_to_binary(Terms)};
                _ -> {error, [Word, " is not an Erlang list"]}
            end;
        _ ->
            {error, [Word, " is not an Erlang list"]}
    end;
argument(_Name, Word) ->
    {ok, unicode:characters_to_binary(Word)}.
