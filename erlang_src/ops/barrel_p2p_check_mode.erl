%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The part of the start-up check that applies the rules of {@link barrel_p2p_mode}. Runs in the caller.
-module(barrel_p2p_check_mode).

%% API
-export([facts/0, findings/1]).

-export_type([fact/0]).

-type fact() ::
    task
    | no_contacts
    | {node_dir, barrel_p2p_lasting_dir:fault()}
    | development
    | development_token
    | development_disk.

%% @doc Returns what there is to report.
-spec facts() -> [fact()].
facts() ->
    case barrel_p2p_mode:situation() of
        production -> production_facts();
        development -> development_facts();
        task -> [task];
        _Guessed -> []
    end.

production_facts() ->
    case barrel_p2p_naming:is_member() andalso not barrel_p2p_vm:is_tool() of
        true -> contact_facts() ++ directory_facts();
        false -> []
    end.

contact_facts() ->
    case barrel_p2p_mode:min_members() =/= majority orelse has_contacts() of
        true -> [];
        false -> [no_contacts]
    end.

has_contacts() ->
    barrel_p2p_contacts:all() =/= [] orelse
        (barrel_p2p_token:is_configured() andalso may_token_have_contacts()).

%% With another carrier the endpoint has not read the token yet. It will report an invalid one.
may_token_have_contacts() ->
    case barrel_p2p_token:show(configured) of
        {ok, #{contacts := Contacts}} -> Contacts =/= [];
        {error, _} -> true
    end.

directory_facts() ->
    Fault = barrel_p2p_lasting_dir:find_fault(),
    case Fault =/= none andalso has_stored_maps() of
        true -> [{node_dir, Fault}];
        false -> []
    end.

%% Every member stores the jobs that any member adds.
has_stored_maps() ->
    IsPersistent = fun({_Name, Options}) -> maps:get(persist, barrel_p2p_options:to_map(Options), false) end,
    lists:any(IsPersistent, barrel_p2p_config:get(replicated_maps)) orelse
        lacks_jobs().

lacks_jobs() ->
    try
        lists:member(barrel_p2p_reminder_store:map(), barrel_p2p_coordination:unsynced_maps())
    catch
        %% the application is not running yet
        error:badarg -> false
    end.

%% A VM without a name, as in a test, joins no cluster and so cannot work apart from one.
development_facts() ->
    case {barrel_p2p_token:is_configured(), is_alive()} of
        {true, _} -> [development_token];
        {false, true} -> [named_development_fact()];
        {false, false} -> []
    end.

named_development_fact() ->
    case barrel_p2p_token_disk:has_had_token() of
        true -> development_disk;
        false -> development
    end.

%% @doc Evaluates the facts.
-spec findings([fact()]) -> [barrel_p2p_finding:finding()].
findings(Facts) ->
    lists:map(fun finding/1, Facts).

finding(task) ->
    What =
        "this VM is set up for a cluster but has no node name, so it is not in the cluster: it runs no "
        "singletons, entities, rings or jobs, and it refuses new jobs, broadcasts and the use of maps",
    Remedy =
        "run tasks that need the cluster on a running node, for example with rpc instead of eval; "
        "or give this VM a node name. For a shell or a test, set mode to development",
    barrel_p2p_finding:new(unnamed, warning, What, Remedy, #{});
finding(no_contacts) ->
    What = "mode is production, and this node has no token with contacts, so it cannot find its cluster",
    Remedy =
        "set BARREL_P2P_TOKEN_FILE to a token that was created with --contact, or set contact_nodes. "
        "With libcluster, set min_members to more than half of your nodes. Only if there is no other "
        "node, as in a first try, start with "
        "BARREL_P2P_NODE_DIR=$(mktemp -d) ERL_FLAGS='-barrel_p2p min_members 1'",
    barrel_p2p_finding:new(no_contacts, fatal, What, Remedy, #{});
finding({node_dir, Fault}) ->
    {What, Remedy} = barrel_p2p_lasting_dir:explain(Fault),
    barrel_p2p_finding:new(node_dir_needed, fatal, What, Remedy, #{});
finding(development) ->
    What =
        "mode is development: this node waits for no other and ignores quorum and copies, and "
        "keeps Raft entities in a map. Nodes that work apart can lose updates and repeat jobs",
    Remedy = "none in a shell or a test; a release needs the mode production",
    barrel_p2p_finding:new(development, notice, What, Remedy, #{});
finding(development_token) ->
    What = "mode is development, and this node has a token. It would ignore the quorums of that cluster",
    Remedy =
        "for a shell or a test, unset BARREL_P2P_TOKEN, BARREL_P2P_TOKEN_FILE and the key token. "
        "For a release, set mode to production; with Mix, build it with MIX_ENV=prod",
    barrel_p2p_finding:new(development_token, fatal, What, Remedy, #{});
finding(development_disk) ->
    What =
        "mode is development, and the directory of this node belongs to a cluster with tokens. "
        "Its writes would later replace those of that cluster",
    Remedy = "set BARREL_P2P_NODE_DIR to another directory, or mode to production",
    barrel_p2p_finding:new(development_disk, fatal, What, Remedy, #{}).
