%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The distribution carrier, selected with `-proto_dist barrel_p2p'.
%%%
%%% The carrier supplies processes and funs, and OTP's `dist_util' runs the distribution handshake. Each channel has
%%% these linked processes:
%%%
%%% <pre>
%%% net_kernel ── owner ── output ── port, or input process
%%% </pre>
%%%
%%% The *owner* is started by {@link setup/5} or {@link accept_connection/5}. It opens an authenticated stream to the
%%% peer ({@link barrel_p2p_dist_dial}) or receives one, starts the output ({@link barrel_p2p_dist_output}), runs the
%%% handshake, and then runs the tick loop of `dist_util'. The owner must not trap exits and may block only in
%%% `receive': on a simultaneous connect `net_kernel' kills it and waits for its exit without a timeout.
%%%
%%% An incoming stream has already passed TLS and the hello exchange, so the accept path never waits for the network.
%%% A short-lived process hands each stream over to `net_kernel'.
%%%
%%% In the distribution handshake a peer may use only the name that it authenticated. A client authenticates only its
%%% host, so it may use any name on that host that does not belong to another node.
%%%
%%% Some callbacks run inside `net_kernel', where a crash halts the node. They return errors and never raise.
-module(barrel_p2p_dist).

%% The terms of this folder:
%% - word: a control packet of a channel, which ERTS never sees.
%% - ticket: the number of one sleep of a channel.
%% - backlog: the packets that wait while a channel is not awake.
%% - closer: the process that tells a sleeper that its channel has ended.

-include_lib("kernel/include/dist_util.hrl").
-include_lib("kernel/include/net_address.hrl").

%% API
-export([listen_port/0, is_active/0]).
%% Carrier callbacks
-export([
    childspecs/0,
    listen/1,
    listen/2,
    accept/1,
    accept_connection/5,
    setup/5,
    close/1,
    select/1,
    address/0,
    address/1,
    setopts/2,
    getopts/2,
    is_node_name/1
]).
%% Funs of the handshake and of the tick loop, called by dist_util in the owner
-export([getstat/1, setopts_connected/2, getopts_connected/2]).
%% Process entry points
-export([accept_loop/2, hand_over/3, do_accept/6, do_setup/6]).

-export_type([listen/0]).

-opaque listen() :: {barrel_p2p, inet:port_number()}.

%% Required, and supported since OTP 22. Fragments limit packets to about 64 KiB. Without them a message of several
%% gigabytes would be one packet.
-define(DFLAG_FRAGMENTS, 16#800000).

-define(PROTOCOL, barrel_p2p).
-define(FAMILY, inet).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns the UDP port on which this node accepts links, or `undefined' if the endpoint is closed or the node
%% does not listen.
-spec listen_port() -> {ok, inet:port_number()} | undefined.
listen_port() ->
    case barrel_p2p_endpoint:info() of
        #{mode := member, port := Port} -> {ok, Port};
        #{mode := client} -> undefined;
        {error, closed} -> undefined
    end.

%% @private Whether the distribution uses this carrier, or has used it.
-spec is_active() -> boolean().
is_active() ->
    persistent_term:get({?MODULE, active}, false).

%%%===================================================================
%%% Carrier callbacks
%%%===================================================================

%% @doc Returns the children that `net_sup' starts before the rest of the distribution. They do not open the endpoint,
%% because the node name is not known yet.
-spec childspecs() -> {ok, [supervisor:child_spec()]}.
childspecs() ->
    _ = application:load(barrel_p2p),
    {ok, [barrel_p2p_dist_sup:childspec()]}.

-spec listen(Name :: atom()) ->
    {ok, {listen(), #net_address{}, Creation :: pos_integer()}} | {error, term()}.
listen(Name) ->
    {ok, Host} = inet:gethostname(),
    listen(Name, Host).

%% @doc Opens the endpoint. Runs inside `net_kernel'.
-spec listen(Name :: atom(), Host :: string()) ->
    {ok, {listen(), #net_address{}, Creation :: pos_integer()}} | {error, term()}.
listen(Name, Host) ->
    case barrel_p2p_endpoint:open(#{name => Name, host => Host, mode => member}) of
        {ok, #{port := Port, incarnation := Incarnation}} ->
            %% Only on success: after a failure `net_kernel' may continue with another carrier.
            mark_active(),
            Address = #net_address{
                address = {bind_address(), Port},
                host = Host,
                protocol = ?PROTOCOL,
                family = ?FAMILY
            },
            {ok, {{barrel_p2p, Port}, Address, creation(Incarnation)}};
        {error, Reason} ->
            {error, Reason}
    end.

%% @doc Starts the process that receives incoming streams.
-spec accept(listen()) -> pid().
accept(Listen) ->
    spawn_opt(?MODULE, accept_loop, [self(), Listen], [link, {priority, max}]).

-spec accept_connection(
    AcceptPid :: pid(),
    {barrel_p2p_nif:stream(), barrel_p2p_nif:peer()},
    MyNode :: node(),
    Allowed :: list(),
    SetupTime :: pos_integer()
) -> pid().
accept_connection(AcceptPid, Connection, MyNode, Allowed, SetupTime) ->
    Args = [self(), AcceptPid, Connection, MyNode, Allowed, SetupTime],
    spawn_opt(?MODULE, do_accept, Args, dist_util:net_ticker_spawn_options()).

-spec setup(node(), normal | hidden, MyNode :: node(), longnames | shortnames, SetupTime :: pos_integer()) -> pid().
setup(Node, Type, MyNode, LongOrShortNames, SetupTime) ->
    Args = [self(), Node, Type, MyNode, LongOrShortNames, SetupTime],
    spawn_opt(?MODULE, do_setup, Args, dist_util:net_ticker_spawn_options()).

%% @doc Ends all channels and closes the endpoint. Runs inside `net_kernel'.
-spec close(listen()) -> ok.
close(_Listen) ->
    ok = barrel_p2p_dist_ctrl:net_kernel_terminated(),
    barrel_p2p_endpoint:close().

%% @doc Returns whether this carrier can try to connect to `Node'. It runs inside `net_kernel', so it looks
%% nothing up. At the process limit {@link setup/5} would crash that process.
-spec select(node()) -> boolean().
select(Node) ->
    is_node_name(Node) andalso not barrel_p2p_spawn:is_at_limit().

%% @doc The address of a node that does not listen.
-spec address() -> #net_address{}.
address() ->
    {ok, Host} = inet:gethostname(),
    address(Host).

-spec address(Host :: string()) -> #net_address{}.
address(Host) ->
    mark_active(),
    #net_address{host = Host, protocol = ?PROTOCOL, family = ?FAMILY}.

%% @doc Stores options for future connections. They have no effect: QUIC streams have no TCP socket options.
-spec setopts(listen() | undefined, [{atom(), term()}]) -> ok | {error, {badopts, list()}}.
setopts(_Listen, Opts) ->
    case bad_options(Opts) of
        [] -> persistent_term:put({?MODULE, options}, merge_options(Opts, default_options()));
        Bad -> {error, {badopts, Bad}}
    end.

-spec getopts(listen() | undefined, [atom()]) -> {ok, [{atom(), term()}]}.
getopts(_Listen, Names) ->
    {ok, pick_options(Names, default_options())}.

%% @doc Checks the syntax of a node name: OTP's rules before the `@', a host name or IP address after it, and at most
%% 255 bytes in total.
-spec is_node_name(term()) -> boolean().
is_node_name(Node) when is_atom(Node) ->
    case string:split(atom_to_list(Node), "@") of
        [[_ | _] = Name, [_ | _] = Host] ->
            length(Name) + length(Host) < 255 andalso
                lists:all(fun is_name_char/1, Name) andalso
                lists:all(fun is_host_char/1, Host) andalso
                lists:any(fun(C) -> C =/= $. end, Host);
        _ ->
            false
    end;
is_node_name(_) ->
    false.

is_name_char(C) ->
    is_alphanumeric(C) orelse C =:= $_ orelse C =:= $-.

is_host_char(C) ->
    is_name_char(C) orelse C =:= $. orelse C =:= $:.

is_alphanumeric(C) ->
    (C >= $a andalso C =< $z) orelse (C >= $A andalso C =< $Z) orelse (C >= $0 andalso C =< $9).

%%%===================================================================
%%% Accepting
%%%===================================================================

%% @private
-spec accept_loop(Kernel :: pid(), listen()) -> no_return().
accept_loop(Kernel, Listen) ->
    case barrel_p2p_endpoint:acceptor(self()) of
        ok -> ok;
        %% The endpoint is being reopened. It registers this process again when it opens.
        {error, _} -> ok
    end,
    accept_next(Kernel, Listen).

accept_next(Kernel, Listen) ->
    receive
        {barrel_p2p, _Endpoint, {incoming, Stream, Peer}} ->
            %% Not linked, so that a failed hand-over does not affect other connections.
            _ = barrel_p2p_spawn:with_options(
                ?MODULE, hand_over, [Kernel, Stream, Peer], [{priority, max}]
            ),
            accept_next(Kernel, Listen);
        {barrel_p2p, _Endpoint, {wake, Stream, Peer}} ->
            _ = barrel_p2p_spawn:with_options(
                barrel_p2p_dist_wake, accept, [Stream, Peer], [{priority, high}]
            ),
            accept_next(Kernel, Listen);
        {barrel_p2p, _Stream, _Signal} ->
            %% From a stream that is not handed over yet. Its next owner polls it.
            accept_next(Kernel, Listen);
        Unexpected ->
            barrel_p2p_log:report(warning, "the acceptor got an unknown message", #{message => Unexpected}),
            accept_next(Kernel, Listen)
    end.

%% @private
%% Offers a stream to net_kernel and transfers it to the owner that net_kernel starts. A draining node refuses new
%% channels, so the peer gets the same result as from a stopped node and picks another member.
-spec hand_over(Kernel :: pid(), barrel_p2p_nif:stream(), barrel_p2p_nif:peer()) -> ok.
hand_over(Kernel, Stream, #{client := Client, name := Name} = Peer) ->
    %% Exempt are clients (operator tools) and a full mesh, where a new channel does not imply new work.
    case not Client andalso barrel_p2p_dist_drain:refuses_channels() andalso barrel_p2p_dist_gc:closes_idle() of
        true ->
            ok = barrel_p2p_dist_log:report_refusal(binary_to_atom(Name)),
            barrel_p2p_nif:dist_close(Stream);
        false ->
            offer(Kernel, Stream, Peer)
    end.

offer(Kernel, Stream, Peer) ->
    case barrel_p2p_nif:dist_owner(Stream, both, self()) of
        ok ->
            Monitor = erlang:monitor(process, Kernel),
            Kernel ! {accept, self(), {Stream, Peer}, ?FAMILY, ?PROTOCOL},
            receive
                {Kernel, controller, Owner} ->
                    _ = barrel_p2p_nif:dist_owner(Stream, both, Owner),
                    Owner ! {self(), controller},
                    ok;
                {Kernel, unsupported_protocol} ->
                    barrel_p2p_nif:dist_close(Stream);
                {'DOWN', Monitor, process, Kernel, _} ->
                    barrel_p2p_nif:dist_close(Stream)
            end;
        {error, closed} ->
            ok
    end.

%% @private
-spec do_accept(pid(), pid(), {barrel_p2p_nif:stream(), barrel_p2p_nif:peer()}, node(), list(), pos_integer()) ->
    no_return().
do_accept(Kernel, AcceptPid, {Stream, Peer}, MyNode, Allowed, SetupTime) ->
    receive
        {AcceptPid, controller} -> ok
    end,
    Timer = barrel_p2p_dist_timer:start(maps:get(name, Peer), SetupTime),
    HSData = handshake_data(Kernel, MyNode, Stream, Peer, Timer),
    dist_util:handshake_other_started(HSData#hs_data{
        allowed = allowed(Peer, Allowed),
        f_recv = recv_name_fun(Stream, Peer)
    }).

%% The names that the peer may use. Never `[]', which dist_util treats as "allow all".
allowed(#{client := false, name := Name}, Allowed) ->
    %% Safe to create the atom: the peer has proven the cluster secret.
    allowed_name(binary_to_atom(Name, latin1), Allowed);
allowed(#{client := true, name := Name}, Allowed) ->
    %% A client has proven only its host. dist_util checks its name against the allowed nodes of that host.
    Host = binary_to_list(Name),
    case [Node || Node <- Allowed, is_atom(Node), lists:suffix("@" ++ Host, atom_to_list(Node))] of
        [] -> allowed_name(Host, Allowed);
        Nodes -> Nodes ++ [Host || dist_util:is_allowed(Host, Allowed)]
    end.

allowed_name(Name, []) ->
    [Name];
allowed_name(Name, Allowed) ->
    case dist_util:is_allowed(Name, Allowed) of
        true ->
            [Name];
        false ->
            barrel_p2p_log:report(warning, "a node was refused by net_kernel:allow/1", #{peer => Name}),
            ?shutdown2(Name, {not_allowed, Name})
    end.

%% A client has proven only its host, so check that the name it claims does not belong to another node.
recv_name_fun(Stream, #{client := false}) ->
    recv_fun(Stream);
recv_name_fun(Stream, #{client := true} = Peer) ->
    fun(_Output, 0, infinity) ->
        Received = recv(Stream),
        case Received of
            {ok, [$N | Rest]} -> check_client_name(claimed_name(Rest), Peer);
            %% The send_name message of releases before OTP 23, which cannot run this carrier.
            {ok, [$n | _]} -> ?shutdown2(maps:get(name, Peer), old_handshake);
            _ -> ok
        end,
        Received
    end.

%% Extracts the name from a send_name message.
claimed_name(Message) ->
    case list_to_binary(Message) of
        <<_Flags:64, _Creation:32, Length:16, Name:Length/binary, _/binary>> -> Name;
        _ -> <<>>
    end.

check_client_name(Name, #{key := Key}) ->
    {ok, Trust} = barrel_p2p_endpoint:trust(),
    IsFree = binary:match(Name, <<"@">>) =:= nomatch orelse barrel_p2p_nif:trust_lookup(Trust, Name) =:= {error, not_found},
    MemberLinks = [Link || #{name := N, client := false} = Link <- barrel_p2p_endpoint:links(), N =:= Name],
    case IsFree andalso MemberLinks =:= [] andalso not is_member_name(Name) of
        true -> ok;
        false -> refuse_client(Name, Key)
    end.

%% Every member's name is an existing atom.
is_member_name(Name) ->
    try barrel_p2p_directory:lookup(binary_to_existing_atom(Name)) of
        {ok, _} -> true;
        {error, not_found} -> false
    catch
        error:badarg -> false
    end.

-spec refuse_client(binary(), barrel_p2p_nif:public_key()) -> no_return().
refuse_client(Name, Key) ->
    barrel_p2p_log:report(warning, "a client was refused: its name belongs to a member", #{
        peer => Name,
        fingerprint => barrel_p2p_nif:fingerprint(Key),
        remedy => <<"give the client another name, or a dynamic one (-sname undefined)">>
    }),
    ?shutdown2(Name, {name_of_a_member, Name}).

%%%===================================================================
%%% Connecting
%%%===================================================================

%% @private
-spec do_setup(pid(), node(), normal | hidden, node(), longnames | shortnames, pos_integer()) -> no_return().
do_setup(Kernel, Node, Type, MyNode, LongOrShortNames, SetupTime) ->
    Name = atom_to_binary(Node),
    Timer = barrel_p2p_dist_timer:start(Name, SetupTime),
    ok = check_name_type(Node, LongOrShortNames),
    Endpoint = endpoint(Node, MyNode),
    %% The timer decides how long the peer may take.
    LongestMs = max(SetupTime, barrel_p2p_settings:longest_dial_ms()),
    Open = fun(Dial) -> barrel_p2p_nif:dist_open(Endpoint, Name, Dial#{timeout_ms := LongestMs}) end,
    Time = fun() ->
        dist_util:reset_timer(Timer),
        SetupTime
    end,
    OpenStream = fun() -> barrel_p2p_dist_dial:open(Node, Open, Time) end,
    {Stream, Peer} =
        case barrel_p2p_dist_log:watch_dial(Node, OpenStream) of
            {ok, Opened, OpenedPeer} -> {Opened, OpenedPeer};
            {error, Reason} -> ?shutdown2(Node, Reason)
        end,
    dist_util:reset_timer(Timer),
    ok = barrel_p2p_dist_closer:await_backlog(Node),
    dist_util:reset_timer(Timer),
    HSData = handshake_data(Kernel, MyNode, Stream, Peer, Timer),
    dist_util:handshake_we_started(HSData#hs_data{
        other_node = Node,
        other_version = 6,
        request_type = Type,
        f_recv = recv_fun(Stream)
    }).

%% Same rule and same message as in OTP's carriers.
check_name_type(Node, LongOrShortNames) ->
    [_, Host] = string:split(atom_to_list(Node), "@"),
    Dotted = lists:member($., Host) orelse LongOrShortNames =:= longnames andalso lists:member($:, Host),
    case {LongOrShortNames, Dotted} of
        {longnames, false} ->
            error_logger:error_msg(
                "** System running to use fully qualified hostnames **~n** Hostname ~ts is illegal **~n", [Host]
            ),
            ?shutdown2(Node, {illegal_hostname, Host});
        {shortnames, true} ->
            error_logger:error_msg(
                "** System NOT running to use fully qualified hostnames **~n** Hostname ~ts is illegal **~n", [Host]
            ),
            ?shutdown2(Node, {illegal_hostname, Host});
        _ ->
            ok
    end.

endpoint(Node, MyNode) ->
    case barrel_p2p_endpoint:ensure_client(MyNode) of
        {ok, Endpoint} -> Endpoint;
        {error, Reason} -> ?shutdown2(Node, {no_endpoint, Reason})
    end.

%%%===================================================================
%%% The handshake, for both sides
%%%===================================================================

handshake_data(Kernel, MyNode, Stream, Peer, Timer) ->
    ok = barrel_p2p_dist_timer:watch_stream(Timer, Stream),
    ok = barrel_p2p_dist_global:await_wakes(Peer),
    ok = barrel_p2p_ticktime:follow(),
    ok = barrel_p2p_token:restore_cookie(),
    {Output, Controller} = barrel_p2p_dist_output:start(Stream),
    #hs_data{
        kernel_pid = Kernel,
        this_node = MyNode,
        %% Not the stream, which changes at each wake.
        socket = Output,
        timer = Timer,
        this_flags = 0,
        f_send = fun(_, Data) -> send(Stream, Data) end,
        f_setopts_pre_nodeup = fun(_) -> ok end,
        f_setopts_post_nodeup = fun(_) -> ok end,
        f_getll = fun(_) -> {ok, Controller} end,
        f_address = address_fun(Peer),
        f_handshake_complete = fun(_, Node, DHandle) ->
            barrel_p2p_dist_output:handshake_complete(Output, Node, DHandle)
        end,
        require_flags = ?DFLAG_FRAGMENTS,
        mf_tick = fun barrel_p2p_dist_ctrl:tick/1,
        mf_getstat = fun ?MODULE:getstat/1,
        mf_setopts = fun ?MODULE:setopts_connected/2,
        mf_getopts = fun ?MODULE:getopts_connected/2
    }.

address_fun(#{address := Address}) ->
    fun(_Output, Node) ->
        [_, Host] = string:split(atom_to_list(Node), "@"),
        #net_address{address = Address, host = Host, protocol = ?PROTOCOL, family = ?FAMILY}
    end.

send(Stream, Data) ->
    Packet = iolist_to_binary(Data),
    case barrel_p2p_nif:dist_send(Stream, [{byte_size(Packet), [Packet]}]) of
        {error, closed} -> {error, closed};
        %% The packet is queued even if the result is `busy'. Handshake packets are small.
        _ -> ok
    end.

recv_fun(Stream) ->
    fun(_Output, 0, infinity) -> recv(Stream) end.

%% Returns the next packet as a list, skipping ticks.
recv(Stream) ->
    case barrel_p2p_nif:dist_recv(Stream, 1) of
        [<<>>] ->
            recv(Stream);
        [Packet] ->
            {ok, binary_to_list(Packet)};
        [] ->
            receive
                {barrel_p2p, Stream, readable} -> recv(Stream)
            end;
        {error, _} ->
            {error, closed}
    end.

%%%===================================================================
%%% The tick loop, in the owner
%%%===================================================================

%% @private
-spec getstat(Output :: pid()) -> {ok, non_neg_integer(), non_neg_integer(), non_neg_integer()}.
getstat(Output) ->
    ok = barrel_p2p_ticktime:follow(),
    barrel_p2p_dist_ctrl:getstat(Output).

%% @private
-spec setopts_connected(Output :: pid(), [{atom(), term()}]) -> ok | {error, {badopts, list()}}.
setopts_connected(_Output, Opts) ->
    case bad_options(Opts) of
        [] ->
            _ = put({?MODULE, options}, merge_options(Opts, connected_options())),
            ok;
        Bad ->
            {error, {badopts, Bad}}
    end.

%% @private
-spec getopts_connected(Output :: pid(), [atom()]) -> {ok, [{atom(), term()}]}.
getopts_connected(_Output, Names) ->
    {ok, pick_options(Names, connected_options())}.

%%%===================================================================
%%% Internal
%%%===================================================================

%% Options that OTP's carriers refuse too.
bad_options(Opts) ->
    [Opt || {Name, _} = Opt <- Opts, lists:member(Name, [active, deliver, packet])].

default_options() ->
    persistent_term:get({?MODULE, options}, #{nodelay => true}).

connected_options() ->
    case get({?MODULE, options}) of
        undefined -> default_options();
        Options -> Options
    end.

merge_options(Opts, Options) ->
    maps:merge(Options, maps:from_list([Opt || {_, _} = Opt <- Opts])).

pick_options(Names, Options) ->
    maps:to_list(maps:with(Names, Options)).

%% Lets the application detect that the distribution uses this carrier.
mark_active() ->
    persistent_term:put({?MODULE, active}, true).

bind_address() ->
    case barrel_p2p_endpoint:info() of
        #{address := {Ip, _}} -> Ip;
        _ -> {0, 0, 0, 0}
    end.

%% Differs for each incarnation and stays in the range that ERTS accepts: 4 to 2^32 - 1.
creation(Incarnation) ->
    4 + Incarnation rem (16#ffffffff - 4).
