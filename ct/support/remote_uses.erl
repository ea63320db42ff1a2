%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Finds the functions and registered names that code uses on other nodes, in its abstract form.
%%%
%%% A part that is a parameter is followed to the calls in the same module. A use that stays unknown is
%%% `{computed, Module}'.
-module(remote_uses).

-export([in_directory/1, in_forms/2, undeclared/1, released/0, find_waits/1]).

%% Returns the uses of the beams in a directory.
in_directory(Dir) ->
    lists:usort(lists:flatmap(fun in_beam/1, filelib:wildcard(filename:join(Dir, "*.beam")))).

in_beam(File) ->
    {ok, {Module, [{abstract_code, {_, Forms}}]}} = beam_lib:chunks(File, [abstract_code]),
    in_forms(Module, Forms).

in_forms(Module, Forms) ->
    Clauses = [{Name, Clause} || {function, _, Name, _, OfName} <- Forms, Clause <- OfName],
    lists:usort([
        to_use(Resolved, Module)
     || Clause <- Clauses,
        Expression <- subterms(Clause),
        {Node, Parts} <- find_target(Expression),
        not is_own_node(Node),
        Resolved <- resolve(Parts, Clause, Clauses)
    ]).

%% Returns the lines in which code can wait for another node without `barrel_p2p_remote'. The form
%% does not show on which node a pid is, so this finds only names and nodes.
find_waits(Forms) ->
    [
        erl_anno:line(element(2, Expression))
     || {function, _, _, _, Clauses} <- Forms,
        Expression <- subterms(Clauses),
        {Node, _Parts} <- find_target(Expression),
        not is_own_node(Node),
        may_wait(Expression)
    ].

may_wait({call, _, {remote, _, {atom, _, erlang}, {atom, _, send}}, [_To, _Message, Options]}) ->
    not lists:keymember(nosuspend, 3, [Atom || {atom, _, _} = Atom <- subterms(Options)]);
may_wait({call, _, {remote, _, {atom, _, Module}, _Function}, _Arguments}) ->
    Module =/= barrel_p2p_remote andalso Module =/= barrel_p2p_protocol;
may_wait(_Other) ->
    true.

%% Returns the uses of this library that its protocol lacks.
undeclared(Uses) ->
    Table = barrel_p2p_protocol:table(),
    [Use || Use <- Uses, is_own(Use), not lists:member(Use, Table)].

%% Returns the protocol of the previous release: the entries that it needs from this version, and the others.
released() ->
    File = filename:join(test_os:source_root(), "ct/releases/compat_SUITE_data/protocol.eterm"),
    {ok, Entries} = file:consult(File),
    {Retired, Needed} = lists:partition(fun(Entry) -> element(1, Entry) =:= retired end, Entries),
    #{needed => Needed, retired => lists:sort([Entry || {retired, Entry} <- Retired])}.

%% Whether a use needs this library on the other node, and not only OTP.
is_own({name, _Name}) -> true;
is_own({computed, _Module}) -> false;
is_own({Module, _Function, _Arity}) -> lists:prefix("barrel_p2p", atom_to_list(Module)).

find_target({call, _, _Applier, [{atom, _, erpc}, {atom, _, Function}, Arguments | _]}) ->
    case erl_syntax:is_proper_list(Arguments) of
        true -> find_target(erpc, Function, erl_syntax:list_elements(Arguments));
        false -> [{unknown, []}]
    end;
find_target({call, _, {remote, _, {atom, _, Module}, {atom, _, Function}}, Arguments}) ->
    find_target(Module, Function, Arguments);
find_target({call, _, {atom, _, Function}, Arguments}) when Function =/= send ->
    find_target(erlang, Function, Arguments);
find_target({op, _, '!', To, Message}) ->
    find_target(erlang, send, [To, Message]);
find_target(_Other) ->
    [].

find_target(barrel_p2p_remote, Function, [{tuple, _, [Name, Node]} | _]) ->
    [{Node, [Name]} || lists:member(Function, [call_server, cast, send, send_to_member])];
find_target(barrel_p2p_remote, cast, [_Server, _Request]) ->
    [];
find_target(Module, Function, [Node | Rest]) when
    Module =:= erpc; Module =:= rpc; Module =:= barrel_p2p_protocol; Module =:= barrel_p2p_remote
->
    Calls = [call, cast, multicall, multicast, send_request, async_call, block_call, eval_everywhere],
    case {lists:member(Function, Calls), Rest} of
        {true, [M, F, A | _]} -> [{Node, [M, F, A]}];
        {true, _Fun} -> [{Node, []}];
        {false, _} -> []
    end;
find_target(gen_server, Function, [Nodes, Name, _ | _]) when Function =:= abcast; Function =:= multi_call ->
    [{Nodes, [Name]}];
find_target(Module, Function, [{tuple, _, [Name, Node]} | _]) when
    Module =:= gen_server; Module =:= gen_statem
->
    case lists:member(Function, [call, cast, send_request, stop]) of
        true -> [{Node, [Name]}];
        false -> []
    end;
find_target(erlang, Send, [{tuple, _, [Name, Node]} | _]) when Send =:= send; Send =:= send_nosuspend ->
    [{Node, [Name]}];
find_target(erlang, monitor, [_Type, {tuple, _, [Name, Node]} | _]) ->
    [{Node, [Name]}];
find_target(Module, Spawn, Arguments) when
    Module =:= erlang orelse Module =:= proc_lib,
    Spawn =:= spawn orelse Spawn =:= spawn_link orelse Spawn =:= spawn_monitor
->
    case Arguments of
        [Node, M, F, A] -> [{Node, [M, F, A]}];
        [Node, _Fun] -> [{Node, []}];
        _Local -> []
    end;
find_target(erlang, Spawn, [Node, M, F, A, _Options]) when Spawn =:= spawn_opt; Spawn =:= spawn_request ->
    [{Node, [M, F, A]}];
find_target(_Module, _Function, _Arguments) ->
    [].

is_own_node({call, _, {atom, _, node}, []}) -> true;
is_own_node(_Expression) -> false.

%% Returns the parts once for each call that binds them.
resolve(Parts, {Name, {clause, _, Parameters, _, _}}, Clauses) ->
    Others = [Clause || {Other, _} = Clause <- Clauses, Other =/= Name],
    Bound = [
        {[bind(Part, Parameters, Arguments) || Part <- Parts], Caller}
     || Caller <- Others,
        {call, _, {atom, _, Called}, Arguments} <- subterms(Caller),
        Called =:= Name,
        length(Arguments) =:= length(Parameters)
    ],
    IsPassedOn = lists:member({function, Name, length(Parameters)}, subterms(Others)),
    case [Call || {New, _} = Call <- Bound, New =/= Parts] of
        [] -> [Parts];
        _Some when IsPassedOn -> [Parts];
        Calls -> lists:append([resolve(New, Caller, Others) || {New, Caller} <- Calls])
    end.

bind({var, _, Name}, [{var, _, Name} | _], [Argument | _]) -> Argument;
bind({var, _, Name}, [{match, _, _, {var, _, Name}} | _], [Argument | _]) -> Argument;
bind(Part, [_ | Parameters], [_ | Arguments]) -> bind(Part, Parameters, Arguments);
bind(Part, [], []) -> Part.

to_use([{atom, _, Name}], _Caller) ->
    {name, Name};
to_use([{atom, _, Module}, {atom, _, Function}, Arguments], Caller) ->
    case erl_syntax:is_proper_list(Arguments) of
        true -> {Module, Function, erl_syntax:list_length(Arguments)};
        false -> {computed, Caller}
    end;
to_use(_Parts, Caller) ->
    {computed, Caller}.

subterms(Term) when is_tuple(Term) -> [Term | subterms(tuple_to_list(Term))];
subterms(Terms) when is_list(Terms) -> lists:flatmap(fun subterms/1, Terms);
subterms(_Leaf) -> [].
