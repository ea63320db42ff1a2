%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Admin commands that contact another node, over distribution, UDP or a remote shell. Runs in the
%%% command's process.
-module(barrel_p2p_admin_nodes).

%% Commands
-export([ping/2, reachability/2, rpc/2, remsh/2, migrate/2]).

-spec ping([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
ping([Name], Timeout) ->
    Node = barrel_p2p_admin_text:node_of(Name),
    Start = erlang:monotonic_time(millisecond),
    %% the first call may have to connect, so the second one is measured
    try [timer:tc(erpc, call, [Node, erlang, node, [], Timeout]) || _ <- [connect, measure]] of
        [_, {Microseconds, Node}] -> {ok, maps:merge(#{node => Node, rtt_us => Microseconds}, path(Node))}
    catch
        error:{erpc, Reason} ->
            case Reason =:= timeout andalso is_reached(Node) of
                true -> {error, io_lib:format("~ts is connected, and did not answer within ~b ms", [Name, Timeout])};
                false -> {error, explain_unreachable(Node, Start)}
            end
    end.

%% A channel that cannot wake is in `nodes()', although no packet reaches its peer.
is_reached(Node) ->
    case barrel_p2p_node_state:channels() of
        #{Node := waking} -> is_map_key(atom_to_binary(Node), barrel_p2p_node_state:links());
        Channels -> is_map_key(Node, Channels)
    end.

%% A channel of another carrier does not use the link.
path(Node) ->
    case {barrel_p2p_admin_state:carrier(), barrel_p2p_path_stats:summary(Node)} of
        {Carrier, {ok, Link}} when Carrier =/= other -> maps:with([path, relay], Link);
        _ -> #{path => undefined, relay => undefined}
    end.

-spec reachability([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
reachability([], _) ->
    case barrel_p2p_addresses:announced() of
        [] -> {error, "this node has no UDP port open: see doctor"};
        Addresses -> probe(node(), Addresses)
    end;
reachability([Name], Timeout) ->
    case addresses(barrel_p2p_admin_text:node_of(Name), Timeout) of
        [] -> {error, ["no address of ", Name, " is known"]};
        Addresses -> probe(barrel_p2p_admin_text:node_of(Name), Addresses)
    end.

%% A node can reach itself despite a firewall, so its own probe counts only if no other node has probed.
probe(Target, Addresses) ->
    Rows = [
        (outcome(Result))#{address => barrel_p2p_admin_text:address(Address), from => From}
     || {From, Answers} <- barrel_p2p_reach:ask_from([node() | barrel_p2p:active_view()], Addresses),
        {Address, Result} <- Answers
    ],
    Others = [Error || #{from := From, error := Error} <- Rows, From =/= Target],
    Errors = [Error || #{error := Error} <- Rows],
    case lists:member(undefined, Others) orelse Others =:= [] andalso lists:member(undefined, Errors) of
        true -> {ok, Rows};
        false -> {failed, Rows}
    end.

outcome({ok, Microseconds}) -> #{rtt_us => Microseconds, error => undefined};
outcome({error, Reason}) -> #{rtt_us => undefined, error => Reason}.

-spec rpc([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
rpc([Name, Module, Function], Timeout) ->
    rpc([Name, Module, Function, term_to_binary([])], Timeout);
rpc([Name, Module, Function, Arguments], Timeout) ->
    Node = barrel_p2p_admin_text:node_of(Name),
    Start = erlang:monotonic_time(millisecond),
    %% with a timeout, erpc runs the call in a separate process, also on this node
    try
        {ok, erpc:call(Node, module_of(Module), binary_to_atom(Function), binary_to_term(Arguments), Timeout)}
    catch
        error:{erpc, noconnection} -> {error, explain_unreachable(Node, Start)};
        error:{erpc, timeout} -> {error, io_lib:format("no answer within ~b ms; it may still be running", [Timeout])};
        error:{exception, Reason, Stack} -> {error, format_exception(barrel_p2p_text:syntax(), Reason, Stack)};
        exit:{exception, Reason} -> {error, ["the call exited: ", barrel_p2p_text:term(Reason)]};
        throw:Thrown -> {error, ["the call threw ", barrel_p2p_text:term(Thrown)]};
        Class:Reason -> {error, io_lib:format("the call failed: ~tp", [{Class, Reason}])}
    end.

%% On a node with Elixir, `MyApp.Sales' and `:lists' are modules as Elixir writes them.
module_of(Text) ->
    case {barrel_p2p_text:node_syntax(), Text} of
        {elixir, <<":", Name/binary>>} -> binary_to_atom(Name);
        {elixir, <<"Elixir.", _/binary>>} -> binary_to_atom(Text);
        {elixir, <<First, _/binary>>} when First >= $A, First =< $Z -> alias_or_module(binary_to_atom(Text));
        _ -> binary_to_atom(Text)
    end.

%% The name of an Erlang module may begin with a capital too.
alias_or_module(Module) ->
    case code:which(Module) of
        non_existing -> list_to_atom("Elixir." ++ atom_to_list(Module));
        _ -> Module
    end.

format_exception(elixir, #{'__exception__' := true} = Exception, _Stack) -> ["the call raised ", barrel_p2p_text:term(Exception)];
format_exception(_Syntax, Reason, Stack) -> erl_error:format_exception(error, Reason, Stack).

%% Returns the settings for the shell's VM, which has neither the cluster's configuration nor its cookie.
-spec remsh([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
remsh([Name], Timeout) ->
    Node = barrel_p2p_admin_text:node_of(Name),
    case {barrel_p2p_admin_state:carrier(), addresses(Node, Timeout)} of
        {other, _} ->
            {error, ["distribution here is not that of barrel_p2p: erl -remsh ", Name, " opens a shell"]};
        {_, []} ->
            {error, ["no address of ", Name, " is known"]};
        {_, Addresses} ->
            Token = [{token, maps:with([source, accept_without_token], Status)} || #{} = Status <- [barrel_p2p_token:status()]],
            {ok, (maps:from_list(Token))#{
                node => Node,
                long_names => net_kernel:longnames(),
                host => unicode:characters_to_binary(barrel_p2p_host:host_of(node())),
                ebin => unicode:characters_to_binary(filename:absname(filename:dirname(code:which(barrel_p2p)))),
                cookie => atom_to_binary(erlang:get_cookie(Node)),
                environment => [
                    {cluster_secret, barrel_p2p_config:get(cluster_secret)},
                    {discovery_backends, [{barrel_p2p_discovery_static, #{nodes => [{Node, A} || A <- Addresses]}}]}
                ]
            }}
    end.

explain_unreachable(Node, Start) ->
    Failures = barrel_p2p_path_failures:since(Node, Start),
    Answers = barrel_p2p_reach:ask(addresses(Node, 1000)),
    Why =
        case {Answers, [Address || {Address, {ok, _}} <- Answers]} of
            {[], _} ->
                "no address is known: is it running, and is its name right?";
            {_, []} ->
                Probed = lists:join(", ", [barrel_p2p_admin_text:address(A) || {A, _} <- Answers]),
                ["no answer at UDP ", Probed, ": is it running, ", firewall_hint(Failures)];
            {_, [Address | _]} ->
                ["UDP ", barrel_p2p_admin_text:address(Address), " answers, so one refuses the other: both logs say why"]
        end,
    [atom_to_list(Node), " is not reached: ", Why, format_tried(Failures)].

firewall_hint(Failures) ->
    IsClosed = lists:member(closed_port, [Reason || {{direct, _}, Reason} <- Failures]),
    case [Path || {{tcp, _} = Path, _} <- Failures] of
        [] when IsClosed -> "and on that port? Its machine or a firewall reports the port as closed";
        [] -> "does a firewall drop UDP? Then set tcp_port there";
        [_ | _] -> "does a firewall or a load balancer also stop TCP?"
    end.

format_tried([]) -> [];
format_tried(Failures) -> ["; paths tried: ", barrel_p2p_path_failures:format(Failures)].

addresses(Node, _Timeout) when Node =:= node() ->
    barrel_p2p_addresses:announced();
addresses(Node, Timeout) ->
    case {barrel_p2p_directory:lookup(Node), barrel_p2p_discovery:resolve(Node, Timeout)} of
        {{ok, #{addresses := [_ | _] = Addresses}}, _} -> Addresses;
        {_, {ok, Addresses}} -> Addresses;
        {_, {error, _}} -> []
    end.

-spec migrate([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
migrate([Name], Timeout) ->
    Node = barrel_p2p_admin_text:node_of(Name),
    case barrel_p2p:migrate_peer(Node, #{timeout => min(Timeout, 3600000)}) of
        ok ->
            {ok, #{local := Local, remote := Remote}} = barrel_p2p_path_stats:summary(Node),
            {ok, #{node => Node, local => barrel_p2p_admin_text:address(Local), remote => barrel_p2p_admin_text:address(Remote)}};
        {error, Reason} ->
            {error, ["the link to ", Name, " stays where it is: ", format_migration_error(Reason)]}
    end.

format_migration_error(not_connected) -> "there is none";
format_migration_error(timeout) -> "no answer at another port; a firewall may drop UDP to any but the usual one";
format_migration_error(migration_disabled) -> "migration_enabled is false here";
format_migration_error(peer_migration_disabled) -> "migration_enabled is false there";
format_migration_error(tunnelled) -> "it uses a relay or TCP, and moves to the direct path when UDP passes";
format_migration_error({bind, Cause}) -> Cause.
