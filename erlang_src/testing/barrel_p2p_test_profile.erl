%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The flags and the configuration that the option `profile' gives the nodes of a test cluster.
%%%
%%% `drop_in' has the flags of the file that the installer uses, and the application environments of
%%% the test VM, into which Mix and rebar3 have read the project's configuration. The functions run in
%%% the test VM.
-module(barrel_p2p_test_profile).

%% API
-export([read/2]).

-export_type([profile/0]).

-type env() :: [{atom(), term()}].
-type profile() :: #{
    kernel := env(),
    barrel_p2p := env(),
    applications := [{atom(), env()}],
    %% each flag with its values
    flags := [[string(), ...]]
}.

%% The cluster sets these flags itself, and none of them may be given twice.
-define(OWN_FLAGS, ["-proto_dist", "-epmd_module", "-start_epmd", "-setcookie"]).
%% The environment of `quic' has the addresses of real nodes.
-define(OWN_APPLICATIONS, [kernel, barrel_p2p, quic]).
%% With these keys, test nodes would share files or ports, refuse each other, or join a real cluster.
-define(OWN_KEYS, [
    node_dir, data_dir, auth_key_dir, auth_key_file, quic_cert_dir, barrel_p2p_map_data_dir,
    listen_ip, listen_port, tcp_port, advertise, via, admin_socket, metrics_ip, metrics_port, live_page,
    contact_nodes, contact_retry_ms, discovery_backends, discovery_dir, epmd, quic, voters,
    token, accept_without_token, cluster_secret, accepted_secrets, auth_trust_mode, strict_follows_rotation
]).

%% @doc Returns a profile. `drop_in' loads `Applications' and their dependencies into this VM,
%% because the values of a configuration file are visible only then.
-spec read(default | drop_in, Applications :: [atom()]) -> profile().
read(default, _Applications) ->
    #{kernel => [{connect_all, false}], barrel_p2p => [], applications => [], flags => []};
read(drop_in, Applications) ->
    ok = load_all([barrel_p2p | Applications], []),
    Flags = read_flags(filename:join(code:priv_dir(barrel_p2p), "barrel_p2p_drop_in.args")),
    Env = application:get_all_env(barrel_p2p) ++ parameters("-barrel_p2p", Flags),
    Inherited = maps:without(?OWN_KEYS, maps:from_list(Env)),
    Loaded = [Name || {Name, _, _} <- application:loaded_applications()],
    Handled = ["-kernel", "-barrel_p2p" | ?OWN_FLAGS],
    #{
        kernel => parameters("-kernel", Flags),
        barrel_p2p => maps:to_list(keep_real_rules(Inherited)),
        applications => [{Name, application:get_all_env(Name)} || Name <- Loaded -- ?OWN_APPLICATIONS],
        flags => [Flag || [Name | _] = Flag <- Flags, not lists:member(Name, Handled)]
    }.

keep_real_rules(#{mode := development} = Env) -> Env#{mode := production};
keep_real_rules(Env) -> Env.

load_all([], _Seen) ->
    ok;
load_all([Name | Names], Seen) ->
    %% the start of the node reports an application that is missing
    _ = application:load(Name),
    Needed = dependencies(Name, applications) ++ dependencies(Name, included_applications),
    load_all(lists:usort(Needed ++ Names) -- [Name | Seen], [Name | Seen]).

dependencies(Name, Key) ->
    case application:get_key(Name, Key) of
        {ok, Names} -> Names;
        undefined -> []
    end.

read_flags(File) ->
    {ok, Text} = file:read_file(File),
    Uncommented = re:replace(Text, "#.*", "", [global, {return, list}]),
    group_flags(string:tokens(Uncommented, " \t\r\n")).

group_flags([]) ->
    [];
group_flags([Flag | Words]) ->
    {Values, Rest} = lists:splitwith(fun([First | _]) -> First =/= $- andalso First =/= $+ end, Words),
    [[Flag | Values] | group_flags(Rest)].

%% Parameters go into the configuration file of a node, so that `env' and `args' override them.
parameters(Application, Flags) ->
    lists:append([parse_pairs(Words) || [Name | Words] <- Flags, Name =:= Application]).

parse_pairs([]) ->
    [];
parse_pairs([Key, Text | Words]) ->
    {ok, Tokens, _} = erl_scan:string(Text ++ "."),
    {ok, Value} = erl_parse:parse_term(Tokens),
    [{list_to_atom(Key), Value} | parse_pairs(Words)].
