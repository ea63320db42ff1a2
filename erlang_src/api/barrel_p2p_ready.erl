%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Readiness: whether a load balancer should send work to this node, and a deploy may replace the next one.
%%%
%%% A starting node is not ready until it has joined one of its `contact_nodes', or none is reachable
%%% ({@link barrel_p2p_lifecycle}). It must also have its data and be able to grant leases, but these two never make a
%%% ready node unready, unless its token had ended. The functions run in the caller.
-module(barrel_p2p_ready).

%% API
-export([ready/0, format_reason/1]).
%% Internal, exported for tests
-export([boot/1]).

-export_type([reason/0]).

-type reason() :: barrel_p2p:unready_reason().

%% @doc Returns `ok' if this node is ready, or all reasons why it is not.
-spec ready() -> ok | {error, [reason(), ...]}.
ready() ->
    Joining = contacts() ++ barrel_p2p_lifecycle:reasons() ++ older_nodes() ++ majority(),
    Starting = first_readiness(boot(init:get_status()) ++ endpoint() ++ Joining),
    case Starting ++ cookie() ++ children() ++ barrel_p2p_raft_health:unready() ++ disk() ++ drain() of
        [] -> ok;
        Reasons -> {error, Reasons}
    end.

%% @doc Returns a readable text for a reason.
-spec format_reason(reason()) -> binary().
format_reason(not_started) -> <<"the application barrel_p2p does not run">>;
format_reason(starting) -> <<"the node is starting">>;
format_reason(stopping) -> <<"the node is stopping">>;
format_reason(not_distributed) -> <<"the node has no name">>;
format_reason(endpoint_closed) -> <<"no UDP port is open">>;
format_reason({token, refused}) -> <<"the node and its members disagree about the expiry of a token">>;
format_reason({rejoining, []}) -> <<"the node has a valid token again, and looks for its cluster">>;
format_reason({rejoining, strangers}) -> <<"the node waits for nodes whose tokens have ended">>;
format_reason({rejoining, Nodes}) -> names("the node waits for these members, which may need new tokens: ", Nodes);
format_reason({token, State}) -> <<"the token of the node is ", (atom_to_binary(State))/binary>>;
format_reason({joining, Nodes}) -> names("the node is joining ", Nodes);
format_reason({refused, Nodes}) -> refusal_text(names("the node was not joined with ", Nodes), Nodes);
format_reason({older_nodes, Nodes}) ->
    unicode:characters_to_binary([barrel_p2p_older:describe(Nodes), "; ", barrel_p2p_older:remedy()]);
format_reason({dns, joining}) -> <<"the node is joining its contacts from DNS or over TCP">>;
format_reason({dns, refused}) -> <<"the node was not joined with its contacts from DNS or over TCP">>;
format_reason({dns, unresolved}) -> <<"the lookup of the node's contacts in DNS fails">>;
format_reason({searching, Names}) -> names("the node looks for its cluster at ", Names);
format_reason(syncing) -> <<"the node fetches the members and services of its cluster">>;
format_reason({syncing, Maps}) ->
    Text = names("the node lacks the first sync of the maps ", lists:map(fun describe_map/1, Maps)),
    case lists:member(barrel_p2p_reminder_store:map(), Maps) andalso barrel_p2p_lasting_dir:check() of
        {error, {node_dir, Cause}} -> <<Text/binary, ": ", Cause/binary>>;
        _ -> Text
    end;
format_reason({no_majority, {Subject, _Names} = Wait}) ->
    case barrel_p2p_majority_text:explain(Wait) of
        {What, _None} when Subject =:= fetching -> unicode:characters_to_binary(What);
        {What, Remedy} -> unicode:characters_to_binary([What, "; ", Remedy])
    end;
format_reason(disk) -> <<"the disk of the node has failed, and other nodes take its work">>;
format_reason(no_leases) -> <<"the node cannot grant leases yet">>;
format_reason({no_channel, Nodes}) ->
    Text = names("no channel has opened to the members without a token: ", Nodes),
    <<Text/binary, "; if that lasts, make the authority with --cookie-file, from their cookie">>;
format_reason({failing, Rings}) ->
    names("the node cannot start the children of the rings ", lists:map(fun barrel_p2p_redact:to_text/1, Rings));
format_reason({raft, Group, Wait}) ->
    {What, Remedy} = barrel_p2p_raft_text:explain(Wait),
    unicode:characters_to_binary(["Raft group ", barrel_p2p_text:name(Group), ": ", What, "; ", Remedy]);
format_reason(draining) -> <<"the node is draining">>.

names(Text, Names) ->
    unicode:characters_to_binary([Text | lists:join(", ", [io_lib:format("~ts", [Name]) || Name <- Names])]).

describe_map(Name) ->
    Incidents = barrel_p2p_map_limits:recent(Name),
    LacksSource = lists:member(source_awaited, Incidents) orelse lists:member(silent, Incidents),
    case barrel_p2p_map_limits:current(Name) of
        [] when LacksSource -> io_lib:format("~ts (no member sends it; see barrel_p2p doctor)", [Name]);
        [] -> Name;
        [Limit | _] -> io_lib:format("~ts (at the limit ~ts; see barrel_p2p doctor)", [Name, Limit])
    end.

refusal_text(Text, Nodes) ->
    Reasons = maps:values(maps:with(Nodes, barrel_p2p_lifecycle:failures())),
    case [Reason || Reason <- Reasons, Reason =:= {auth, {refused, refused}} orelse Reason =:= {auth, refused}] of
        [] -> Text;
        _ -> <<Text/binary, ", most likely for ", (likely_cause())/binary>>
    end.

likely_cause() ->
    case barrel_p2p_token:is_required() of
        true -> <<"a wrong name in a contact">>;
        false -> <<"another secret, such as a cookie that changes with each build">>
    end.

%% Data and leases are checked last, because a node that is still starting may not have opened its maps.
first_readiness([]) ->
    try
        Data = unless_was_ready(data, fun data/0),
        record_readiness(Data ++ unless_was_ready(leases, fun() -> leases() ++ late_maps(Data) end))
    catch
        error:badarg -> [not_started]
    end;
first_readiness(Reasons) ->
    Reasons.

unless_was_ready(Subject, Check) ->
    case barrel_p2p_lifecycle:was_ready(Subject) of
        true -> [];
        false -> Check()
    end.

record_readiness([]) ->
    ok = barrel_p2p_lifecycle:report({ready, data}),
    ok = barrel_p2p_lifecycle:report({ready, leases}),
    [];
record_readiness(Reasons) ->
    Reasons.

%% A node without maps has no data to wait for while its contacts do not answer.
data() ->
    Waits = barrel_p2p_coordination:waits_for(),
    HasMaps = lists:keymember(syncing, 1, Waits),
    [Wait || Wait <- Waits, Wait =:= syncing orelse HasMaps andalso element(1, Wait) =/= refused_by].

older_nodes() ->
    case barrel_p2p_lifecycle:awaited_upgrades() of
        [] -> [];
        Nodes -> [{older_nodes, Nodes}]
    end.

contacts() ->
    Reasons = barrel_p2p_lifecycle_contacts:reasons(barrel_p2p_lifecycle:contacts()),
    case Reasons =/= [not_started] andalso barrel_p2p_mode:is_development() of
        true -> [];
        false -> Reasons
    end.

majority() ->
    case barrel_p2p_majority:holds_up() of
        none -> [];
        Wait -> [{no_majority, Wait}]
    end.

%% Like the leases, and unlike the data, these can be missing while the node works.
late_maps(Data) ->
    Unfetched = barrel_p2p_map_unfetched:all() -- lists:append([Maps || {syncing, Maps} <- Data]),
    case lists:usort(barrel_p2p_entity_map_claim:undecided_maps() ++ Unfetched) of
        [] -> [];
        Maps -> [{syncing, Maps}]
    end.

leases() ->
    [no_leases || not barrel_p2p_grantor:is_ready()].

%% @private Takes the result of `init:get_status/0' and checks the boot script's progress, which is `started'
%% once all applications of a release run. The first element also waits for command-line functions such as
%% `-eval', which may never return.
-spec boot({starting | started | stopping, Progress :: term()}) -> [reason()].
boot({stopping, _}) -> [stopping];
boot({_, started}) -> [];
boot({_, _}) -> [starting].

endpoint() ->
    case {node(), barrel_p2p_endpoint:port()} of
        {'nonode@nohost', _} -> [not_distributed];
        {_, undefined} -> [endpoint_closed];
        {_, {ok, _}} -> []
    end.

%% barrel_p2p_token_watch opens the channel.
cookie() ->
    try
        unless_was_ready(cookie, fun members_without_channel/0)
    catch
        error:badarg -> []
    end.

members_without_channel() ->
    case barrel_p2p_token:members_without_token() of
        [] -> [];
        Nodes -> [{no_channel, Nodes}]
    end.

disk() ->
    [disk || barrel_p2p_ring_disk_health:has_yielded()].

%% A deploy must not replace the nodes on which they do start.
children() ->
    Refused = [Name || #{entities := Name} <- barrel_p2p_entity_map_claim:refusals()],
    Rejected = barrel_p2p_entity_trials:list_rejected(),
    case lists:usort(barrel_p2p_child_failures:broken_rings() ++ Rejected ++ Refused) of
        [] -> [];
        Rings -> [{failing, Rings}]
    end.

drain() ->
    case barrel_p2p_lifecycle:is_draining() of
        true -> [draining];
        false -> []
    end.
