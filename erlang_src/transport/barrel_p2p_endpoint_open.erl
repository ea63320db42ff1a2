%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Opens and closes the native endpoint, and publishes it in the table and in discovery.
%%%
%%% The functions run in the `barrel_p2p_endpoint' process, which becomes the owner of the endpoint. They work in early
%%% boot.
-module(barrel_p2p_endpoint_open).

%% API
-export([open/2, open_when_free/1, publish_name/2, close/1]).

-export_type([result/0]).

-include_lib("kernel/include/file.hrl").

-type result() :: {ok, barrel_p2p_nif:node_handle(), barrel_p2p_endpoint:opened()} | {error, term()}.

%% How long closing waits for peers to accept queued data. It usually runs while `net_kernel' terminates, which may take
%% only one or two seconds.
-define(CLOSE_MS, 700).
%% How long to wait for a stopping VM to release its name, keys and port. Peers see it go down before that, and with an
%% unresponsive peer it holds them for about one more second.
-define(PREDECESSOR_MS, 2000).
-define(PREDECESSOR_POLL_MS, 100).
%% The persistent term with the last logged failure to publish the name.
-define(UNPUBLISHED, {?MODULE, unpublished}).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Opens the endpoint with the configured settings, except for those in `Overrides'. Never raises.
-spec open(barrel_p2p_endpoint:spec(), Overrides :: barrel_p2p_settings:settings()) -> result().
open(Spec, Overrides) ->
    try
        ok = check(native, barrel_p2p_native:ensure_loaded()),
        {ok, _} = check(invalid_configuration, barrel_p2p_config:load()),
        open_native(Spec, maps:merge(prefer_published_port(Spec, barrel_p2p_settings:read(Spec)), Overrides))
    catch
        throw:{failed, Reason} -> {error, Reason};
        Class:Reason:Stack -> {error, {Class, Reason, Stack}}
    end.

%% @doc Like {@link open/2}, but retries for two seconds while the name, directory, identity or port is in use.
-spec open_when_free(barrel_p2p_endpoint:spec()) -> result().
open_when_free(Spec) ->
    open_when_free(Spec, erlang:monotonic_time(millisecond) + ?PREDECESSOR_MS).

%% @doc Registers the name and port with discovery. Failures other than a duplicate name are only logged.
-spec publish_name(barrel_p2p_endpoint:spec(), Open) -> ok | {error, term()} when
    Open :: #{port := inet:port_number(), settings := barrel_p2p_settings:settings(), atom() => term()}.
publish_name(#{host := Host} = Spec, #{port := Port, settings := #{listen_ip := Ip, discovery_dir := Dir}}) ->
    case barrel_p2p_epmd:carrier_port(node_name(Spec)) of
        Published when is_integer(Published), Published =/= Port ->
            barrel_p2p_log:report(warning, "other nodes cannot join this node by its name", #{
                published => Published,
                not_published => Port,
                remedy => <<"free the UDP port with the published number and start barrel_p2p again, or join by address and port">>
            });
        _ ->
            case barrel_p2p_discovery:register(short_name(Spec), Host, Port, Ip) of
                {error, Reason} when Reason =/= duplicate_name ->
                    %% The node is still reachable by address and by DNS.
                    report_unpublished(Reason, Dir);
                Registered ->
                    _ = persistent_term:erase(?UNPUBLISHED),
                    Registered
            end
    end.

%% A boot may open the endpoint several times.
report_unpublished(Reason, Dir) ->
    Level =
        case barrel_p2p_discovery_file:is_read_only(Reason) of
            true -> info;
            false -> warning
        end,
    _ = persistent_term:get(?UNPUBLISHED, none) =:= {Reason, Dir} orelse
        barrel_p2p_log:report(Level, "nodes of this machine cannot find this node by its name", #{
            reason => Reason,
            discovery_dir => Dir,
            remedy => <<"configure discovery_dir: a directory of this user with mode 0700">>
        }),
    persistent_term:put(?UNPUBLISHED, {Reason, Dir}).

%% @doc Unpublishes and closes the endpoint, if it is open.
-spec close(barrel_p2p_nif:node_handle() | undefined) -> ok.
close(undefined) ->
    ok;
close(Handle) ->
    _ =
        case barrel_p2p_endpoint_table:lookup(wanted) of
            #{spec := Spec} -> is_published_for_carrier(Spec) orelse barrel_p2p_discovery:unregister(node_name(Spec));
            %% A client has published nothing.
            undefined -> ok
        end,
    barrel_p2p_endpoint_table:delete(open),
    ok = barrel_p2p_epmd_client:request_renewal(),
    ok = barrel_p2p_nif:node_close(Handle, ?CLOSE_MS).

%%%===================================================================
%%% Internal
%%%===================================================================

open_when_free(Spec, Deadline) ->
    Result = open(Spec, #{}),
    case is_in_use(Result) andalso erlang:monotonic_time(millisecond) < Deadline of
        true ->
            receive
            after ?PREDECESSOR_POLL_MS -> open_when_free(Spec, Deadline)
            end;
        false ->
            Result
    end.

is_in_use({error, duplicate_name}) -> true;
is_in_use({error, {identity_in_use, _}}) -> true;
is_in_use({error, {node_dir, {in_use, _}}}) -> true;
is_in_use({error, {bind, _}}) -> true;
is_in_use(_) -> false.

%% If another carrier has already published its TCP port, try that number first, so that one file is right for both.
prefer_published_port(#{mode := member} = Spec, #{listen_port := Ports} = Settings) ->
    case barrel_p2p_discovery_file:published(node_name(Spec)) of
        {ok, Port} -> Settings#{listen_port := [Port | lists:delete(Port, Ports)]};
        {error, not_found} -> Settings
    end;
prefer_published_port(#{mode := client}, Settings) ->
    Settings.

open_native(Spec, #{auth_key_dir := KeyDir} = Settings) ->
    ok = check(data_format, check_format(Spec)),
    ok = check(node_dir, barrel_p2p_node_dir:open(node_name(Spec), Settings)),
    {ok, Tokens} = check(token, barrel_p2p_token:open(Spec, node_name(Spec), Settings)),
    ok = check(token, barrel_p2p_token_disk:check(Spec, node_name(Spec), Tokens)),
    ok = maybe_search_unused_data(Spec, Settings, Tokens),
    {ok, Trust} = check(trust_store, barrel_p2p_settings:open_trust(Settings)),
    Found = found_incarnation(KeyDir),
    Opened = barrel_p2p_nif:node_open(maps:merge(barrel_p2p_settings:options(Settings), #{
        name => node_name(Spec),
        client => maps:get(mode, Spec) =:= client,
        hidden => barrel_p2p_flags:is_hidden(),
        trust => Trust,
        tokens => Tokens,
        owner => self(),
        secrets => secret_server()
    })),
    case Opened of
        {ok, Handle, Info} ->
            publish(Spec, Info#{
                handle => Handle,
                trust => Trust,
                tokens => Tokens,
                found_incarnation => Found,
                key_file => maps:get(auth_key_file, Settings),
                key_dir => KeyDir,
                cert_dir => maps:get(quic_cert_dir, Settings),
                spec => Spec,
                settings => Settings
            });
        {error, {identity_in_use, _} = Reason} -> throw({failed, refine_in_use(node_name(Spec), Reason)});
        {error, Reason} -> throw({failed, Reason})
    end.

check_format(#{mode := member} = Spec) ->
    barrel_p2p_data_format:check(barrel_p2p_config:get(barrel_p2p_map_data_dir, node_name(Spec)));
check_format(#{mode := client}) ->
    ok.

maybe_search_unused_data(#{mode := member} = Spec, Settings, Tokens) ->
    barrel_p2p_unused_data:search(node_name(Spec), Settings, Tokens);
maybe_search_unused_data(#{mode := client}, _Settings, _Tokens) ->
    ok.

%% Each opening replaces the file, so this VM reads it once.
found_incarnation(undefined) ->
    undefined;
found_incarnation(KeyDir) ->
    Key = {?MODULE, found_incarnation, KeyDir},
    _ = persistent_term:get(Key, unread) =:= unread andalso persistent_term:put(Key, read_incarnation(KeyDir)),
    persistent_term:get(Key).

%% `node_open/1' reports a file that is not regular, and a read could block on it.
read_incarnation(KeyDir) ->
    File = filename:join(KeyDir, "node.incarnation"),
    try
        {ok, #file_info{type = regular, size = Size}} = prim_file:read_link_info(File),
        {ok, Text} = Size < 64 andalso prim_file:read_file(File),
        binary_to_integer(hd(binary:split(Text, <<"\n">>)))
    catch
        error:_ -> undefined
    end.

%% An identity is usually in use because the same node is already running. Report that as `duplicate_name'.
refine_in_use(Name, Reason) ->
    case barrel_p2p_discovery_file:list_nodes("") of
        {ok, Running} ->
            case lists:keymember(Name, 1, Running) of
                true -> duplicate_name;
                false -> Reason
            end;
        {error, _} ->
            Reason
    end.

publish(#{mode := client} = Spec, Open) ->
    finish_open(Spec, Open);
publish(#{mode := member} = Spec, #{handle := Handle} = Open) ->
    case publish_name(Spec, Open) of
        ok ->
            finish_open(Spec, Open);
        {error, duplicate_name} ->
            ok = barrel_p2p_nif:node_close(Handle, 0),
            throw({failed, duplicate_name})
    end.

%% Another carrier outlives the endpoint and needs the name to stay published.
is_published_for_carrier(#{dist := false} = Spec) ->
    is_alive() andalso barrel_p2p_epmd:carrier_port(node_name(Spec)) =/= undefined;
is_published_for_carrier(_Spec) ->
    false.

finish_open(#{mode := Mode} = Spec, #{handle := Handle, port := Port, tokens := Tokens} = Open) ->
    ok = barrel_p2p_token:activate(Spec, Tokens),
    Node =
        case Mode of
            member -> binary_to_atom(node_name(Spec), utf8);
            client -> undefined
        end,
    Mode =:= member andalso barrel_p2p_endpoint_table:insert(wanted, #{spec => Spec, port => Port}),
    barrel_p2p_endpoint_table:insert(open, Open#{mode => Mode, name => node_name(Spec), node => Node}),
    _ =
        case {maps:get(dist, Spec, true), barrel_p2p_endpoint_table:lookup(acceptor)} of
            {false, _} -> barrel_p2p_nif:node_acceptor(Handle, self());
            {true, undefined} -> ok;
            %% If the acceptor has just exited, its 'DOWN' will arrive.
            {true, Pid} -> barrel_p2p_nif:node_acceptor(Handle, Pid)
        end,
    ok = barrel_p2p_ticktime:follow(),
    ok = barrel_p2p_endpoint_report:forget_failure(),
    ok = barrel_p2p_endpoint:open_crash_port(),
    barrel_p2p_endpoint_report:opened(info),
    %% Synchronous, because other programs may query epmd as soon as the distribution runs.
    _ = barrel_p2p_epmd_client:renew(),
    %% These notifications have no effect before the application starts.
    Mode =:= member andalso barrel_p2p_endpoint:notify_listeners(opened),
    Mode =:= member andalso barrel_p2p_settings:record_gossip_values(),
    {ok, Handle, maps:with([port, key, incarnation], Open)}.

check(Part, {error, Reason}) -> throw({failed, {Part, Reason}});
check(_Part, Result) -> Result.

secret_server() ->
    case whereis(barrel_p2p_secret) of
        undefined -> throw({failed, {not_started, barrel_p2p_secret}});
        Pid -> Pid
    end.

short_name(#{name := Name}) ->
    [Short | _] = string:split(atom_to_list(Name), "@"),
    Short.

node_name(Spec) ->
    barrel_p2p_endpoint:node_name(Spec).
