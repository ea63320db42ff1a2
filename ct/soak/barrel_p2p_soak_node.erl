%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The code that runs inside the nodes of the soak.
%%%
%%% Each node has two permanent processes: the server that is registered under this module's name and
%%% answers other nodes, and {@link barrel_p2p_soak_subscriber}. The driver calls the other functions over the
%%% control connection. Each call runs in its own process and returns an {@type outcome()}.
%%%
%%% Every wait has a timeout. A lost connection that the VM *reports* is a valid outcome; a timeout
%%% is a violation.
-module(barrel_p2p_soak_node).

%% Called by the driver
-export([start/2, register/2, update/2, unregister/1, die/2, remove/2, ask/1, call/1, bulk/2, watch/3]).
%% State of the node
-export([services/0, values/1, pending_work/0, library_processes/0, resources/0]).

-export_type([outcome/0]).

-type outcome() ::
    {done, term()}
    %% the VM reported the loss of a connection or a process
    | {reported, term()}
    | {wrong, term()}.

%% A reply or an error takes seconds at most (idle_timeout_ms or net_setuptime). The rest is a margin for
%% a loaded machine.
-define(ANSWER_MS, 60000).
-define(CHUNK, 65536).

%%%===================================================================
%%% The permanent processes
%%%===================================================================

%% @doc Starts the permanent processes.
-spec start([barrel_p2p_map:name()], Tag :: term()) -> ok.
start(Maps, Tag) ->
    Caller = self(),
    {Pid, Monitor} = spawn_monitor(fun() ->
        true = erlang:register(?MODULE, self()),
        Caller ! {self(), serves},
        serve_peers()
    end),
    receive
        {Pid, serves} -> true = erlang:demonitor(Monitor, [flush]);
        {'DOWN', Monitor, process, Pid, Reason} -> error(Reason)
    end,
    barrel_p2p_soak_subscriber:start(Maps, Tag).

serve_peers() ->
    receive
        {'$gen_call', From, {echo, Term}} ->
            gen_server:reply(From, Term);
        {'$gen_call', From, {sink, Sender}} ->
            gen_server:reply(From, spawn(fun() -> sink(erlang:monitor(process, Sender), 0, crypto:hash_init(sha256)) end));
        {'$gen_call', From, {watched, Watcher}} ->
            gen_server:reply(From, spawn(fun() -> watched(erlang:monitor(process, Watcher)) end))
    end,
    serve_peers().

%% Exits after `finish', or when its sender dies.
sink(Monitor, Number, Hash) ->
    receive
        {chunk, Number, Bytes} ->
            sink(Monitor, Number + 1, crypto:hash_update(Hash, Bytes));
        {chunk, Other, _} ->
            exit({out_of_order, Number, Other});
        {finish, Sender} ->
            Sender ! {self(), Number, crypto:hash_final(Hash)};
        {'DOWN', Monitor, process, _, _} ->
            ok
    end.

watched(Monitor) ->
    receive
        {die_within, Ms, Reason} ->
            receive
                {'DOWN', Monitor, process, _, _} -> ok
            after Ms -> exit(Reason)
            end;
        {'DOWN', Monitor, process, _, _} ->
            ok
    end.

%%%===================================================================
%%% Services
%%%===================================================================

%% @doc Registers a new process that answers calls.
-spec register(Name :: term(), Meta :: map()) -> outcome().
register(Name, Meta) ->
    Pid = spawn(fun() -> serve(Name) end),
    case barrel_p2p:register_service(Name, Pid, Meta) of
        ok ->
            {done, ok};
        {error, _} = Error ->
            exit(Pid, kill),
            {done, Error}
    end.

serve(Name) ->
    receive
        {'$gen_call', From, ask} ->
            gen_server:reply(From, {node(), Name}),
            serve(Name);
        {stop, Reason} ->
            exit(Reason)
    end.

-spec update(Name :: term(), Meta :: map()) -> outcome().
update(Name, Meta) ->
    {done, barrel_p2p:update_service(Name, Meta)}.

%% @doc Unregisters a name and kills its process.
-spec unregister(Name :: term()) -> outcome().
unregister(Name) ->
    Held = barrel_p2p:lookup_local(Name),
    Answer = barrel_p2p:unregister_service(Name),
    _ = [exit(Pid, kill) || {ok, Pid} <- [Held]],
    {done, Answer}.

%% @doc Makes the process of a service exit without unregistering its name.
-spec die(Name :: term(), Reason :: kill | term()) -> outcome().
die(Name, Reason) ->
    case barrel_p2p:lookup_local(Name) of
        {ok, Pid} ->
            Monitor = erlang:monitor(process, Pid),
            _ =
                case Reason of
                    kill -> exit(Pid, kill);
                    _ -> Pid ! {stop, Reason}
                end,
            receive
                {'DOWN', Monitor, process, Pid, _} -> {done, ok}
            after ?ANSWER_MS -> {wrong, {does_not_die, Name}}
            end;
        {error, not_found} = Error ->
            {done, Error}
    end.

%% @doc Removes a key, and returns whether this node had a value for it.
-spec remove(barrel_p2p_map:name(), Key :: term()) -> {removed, shown | unknown} | {error, term()}.
remove(Map, Key) ->
    Shown =
        case barrel_p2p:map_get(Map, Key) of
            {ok, _} -> shown;
            not_found -> unknown
        end,
    case barrel_p2p:map_remove(Map, Key) of
        ok -> {removed, Shown};
        {error, _} = Error -> Error
    end.

%% @doc Calls a random process that has the name.
-spec ask(Name :: term()) -> outcome().
ask(Name) ->
    case barrel_p2p:whereis_service(Name, #{strategy => random}) of
        {ok, Pid} -> ask(Pid, node(), Name);
        {ok, Node, Pid} -> ask(Pid, Node, Name);
        {error, not_found} -> {done, not_found}
    end.

ask(Pid, Node, Name) ->
    case call_server(Pid, ask) of
        {ok, {Node, Name}} -> {done, ok};
        {ok, Other} -> {wrong, {asked, Node, Name, answered, Other}};
        Otherwise -> Otherwise
    end.

%%%===================================================================
%%% Between two nodes
%%%===================================================================

%% @doc A `gen_server:call' to another node.
-spec call(node()) -> outcome().
call(To) ->
    Term = {make_ref(), self(), crypto:strong_rand_bytes(100)},
    case call_server({?MODULE, To}, {echo, Term}) of
        {ok, Term} -> {done, ok};
        {ok, Other} -> {wrong, {wrong_echo, To, Other}};
        Otherwise -> Otherwise
    end.

%% @doc Sends this number of bytes in messages. All must arrive in order, or the sender must get an error.
-spec bulk(node(), Bytes :: pos_integer()) -> outcome().
bulk(To, Bytes) ->
    case call_server({?MODULE, To}, {sink, self()}) of
        {ok, Sink} -> bulk(erlang:monitor(process, Sink), Sink, (Bytes + ?CHUNK - 1) div ?CHUNK);
        Otherwise -> Otherwise
    end.

bulk(Monitor, Sink, Chunks) ->
    Noise = crypto:strong_rand_bytes(?CHUNK - 8),
    Send = fun(Number, Hash) ->
        Chunk = <<Number:64, Noise/binary>>,
        Sink ! {chunk, Number, Chunk},
        crypto:hash_update(Hash, Chunk)
    end,
    Digest = crypto:hash_final(lists:foldl(Send, crypto:hash_init(sha256), lists:seq(0, Chunks - 1))),
    Sink ! {finish, self()},
    receive
        {Sink, Chunks, Digest} ->
            true = erlang:demonitor(Monitor, [flush]),
            {done, Chunks * ?CHUNK};
        {Sink, Other, _} ->
            {wrong, {bulk, {sent, Chunks}, {arrived, Other}}};
        {'DOWN', Monitor, process, Sink, noconnection} ->
            {reported, noconnection};
        {'DOWN', Monitor, process, Sink, noproc} ->
            %% the sink exited with the connection, before it was monitored
            {reported, noproc};
        {'DOWN', Monitor, process, Sink, Reason} ->
            {wrong, {bulk, Reason}}
    after ?ANSWER_MS -> {wrong, {bulk, silent, Chunks * ?CHUNK, node(Sink)}}
    end.

%% @doc Links to or monitors a remote process that exits after `Ms'. The exit reason must arrive.
-spec watch(node(), link | monitor, Ms :: non_neg_integer()) -> outcome().
watch(To, How, Ms) ->
    {Pid, Monitor} = spawn_monitor(fun() ->
        process_flag(trap_exit, true),
        exit({outcome, watching(To, How, Ms)})
    end),
    receive
        {'DOWN', Monitor, process, Pid, {outcome, Outcome}} -> Outcome;
        {'DOWN', Monitor, process, Pid, Reason} -> {wrong, {watch, Reason}}
    end.

watching(To, How, Ms) ->
    case call_server({?MODULE, To}, {watched, self()}) of
        {ok, Watched} ->
            Why = {end_of, make_ref()},
            _ =
                case How of
                    link -> link(Watched);
                    monitor -> erlang:monitor(process, Watched)
                end,
            Watched ! {die_within, Ms, Why},
            receive
                {'EXIT', Watched, Reason} -> check_exit(Reason, Why, How);
                {'DOWN', _, process, Watched, Reason} -> check_exit(Reason, Why, How)
            after Ms + ?ANSWER_MS -> {wrong, {watch, How, silent, To}}
            end;
        Otherwise ->
            Otherwise
    end.

check_exit(Why, Why, _How) -> {done, ok};
check_exit(Reason, _Why, _How) when Reason =:= noconnection; Reason =:= noproc -> {reported, Reason};
check_exit(Reason, _Why, How) -> {wrong, {watch, How, Reason}}.

call_server(Server, Request) ->
    try
        {ok, gen_server:call(Server, Request, ?ANSWER_MS)}
    catch
        exit:{timeout, _} -> {wrong, {no_answer_of, Server, Request, nodes(connected)}};
        exit:{Reason, {gen_server, call, _}} -> {reported, reason(Reason)}
    end.

reason({nodedown, _}) -> nodedown;
reason(Reason) -> Reason.

%%%===================================================================
%%% State of the node
%%%===================================================================

%% @doc All services, sorted.
-spec services() -> [{Name :: term(), node(), Meta :: map()}].
services() ->
    lists:sort([
        {Name, node(Pid), Meta}
     || Name <- barrel_p2p:list_services(), {Pid, Meta} <- barrel_p2p_services:entries(Name)
    ]).

-spec values(barrel_p2p_map:name()) -> #{Key :: term() => Value :: term()}.
values(Map) ->
    maps:from_list(barrel_p2p:map_to_list(Map)).

%% @doc The work that is pending on this node; [] when it is quiet.
-spec pending_work() -> [{atom(), term()}].
pending_work() ->
    #{hidden := Hidden, refused := Refused} = barrel_p2p_services:stats(),
    #{pending_ihaves := Pending, undecodable := Undecodable} = barrel_p2p_plumtree:get_stats(),
    Mailboxes = [
        {Pid, Length}
     || Pid <- processes() -- [self()],
        {message_queue_len, Length} <- [process_info(Pid, message_queue_len)],
        Length > 0
    ],
    All = [
        {mailboxes, Mailboxes},
        {hidden_services, Hidden},
        {refused_services, Refused},
        {unconfirmed_services, ets:info(barrel_p2p_services_stale, size)},
        {announced_and_awaited, Pending},
        {undecodable, Undecodable},
        {channels, nodes(connected)}
    ],
    [Left || {_, What} = Left <- All, What =/= 0, What =/= []].

%% @doc The registered processes of the library. A restarted process shows as another pid.
-spec library_processes() -> [{atom(), pid()}].
library_processes() ->
    [{Name, whereis(Name)} || Name <- lists:sort(registered()), lists:prefix("barrel_p2p_", atom_to_list(Name))].

%% @doc The resources of this VM. Sockets of open links that were dialled from their own port (every third
%% unanswered dial is) are not counted. A socket that outlives its link is counted.
-spec resources() -> growth:resources().
resources() ->
    {ok, Main} = barrel_p2p_endpoint:port(),
    InUse = length(lists:usort([Port || #{local := {_, Port}} <- barrel_p2p_endpoint:links(), Port =/= Main])),
    #{fds := Fds, sockets := Sockets} = All = growth:resources(),
    All#{fds := Fds - InUse, sockets := Sockets - InUse}.
