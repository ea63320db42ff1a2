%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Joins the nodes that the `{dns, Host}' and `{tcp, {Host, Port}}' entries of `contact_nodes' stand for.
%%%
%%% Both give addresses, not node names. Each round therefore resolves the names, dials a few addresses that
%%% belong to no member, and joins those nodes under the names that they authenticate with. A round runs in
%%% its own process, `contact_retry_ms' after the previous one. The server keeps the last result.
%%%
%%% While the lookup of a name fails, its earlier addresses are used.
-module(barrel_p2p_dns_contacts).
-behaviour(gen_server).

%% API
-export([start_link/0, status/0, explain/1]).
%% Callbacks
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-export_type([status/0]).

-type address() :: barrel_p2p_join:address().
-type status() :: #{
    %% the first round has not ended, or an address has not been dialled yet
    pending := boolean(),
    %% names without any address
    empty := [Host :: string()],
    %% names whose lookup failed, in whole or in part
    unresolved := [{Host :: string(), Reason :: atom()}],
    %% one of those names has never been looked up without a failure, so it may stand for a cluster that is not known yet
    incomplete := boolean(),
    %% addresses that belong to no member, and why the last attempt failed
    failed := [{address(), Reason :: term()}],
    %% unless `min_members' is a number: what each name stood for in its last successful lookup
    contacts => #{name() => [node() | address()]}
}.
-type outcome() :: {ok, node()} | {error, Reason :: term()}.
-type name() :: barrel_p2p_contacts:unnamed().

-define(NO_STATUS, #{pending => false, empty => [], unresolved => [], incomplete => false, failed => []}).

-record(state, {
    round = 0 :: non_neg_integer(),
    %% the last attempt for each address that is still in DNS
    attempts = #{} :: #{address() => {Round :: pos_integer(), outcome()}},
    %% the addresses of the last lookup of each name that did not fail in whole
    found = #{} :: #{name() => Groups :: [[address()]]},
    %% the names that have been looked up without a failure
    resolved = [] :: [name()],
    status = ?NO_STATUS :: status(),
    %% starts the next round
    timer :: reference() | undefined
}).

%% Dials per round. One successful join yields all members of that cluster, so nodes that start together
%% need not all dial each other.
-define(MAX_DIALS, 3).
-define(LOOKUP_MS, 5000).
%% The pause before a node that has left is asked again. It takes frequent joins for a flood.
-define(LEFT_MS, 10000).
%% The same for an unreachable member, which the gossip node dials too. This is in rounds.
-define(UNREACHABLE_ROUNDS, 12).
%% A load balancer that stops answering may have a new address, which the links need within their
%% idle timeout. So its state is read this often between the rounds.
-define(BALANCER_MS, 500).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc The result of the last round.
-spec status() -> status().
status() ->
    try
        gen_server:call(?MODULE, status)
    catch
        %% the application is not running
        exit:{noproc, _} -> ?NO_STATUS
    end.

%% @doc Returns cause and remedy of a failed attempt, with a placeholder for the unknown node name.
-spec explain(Reason :: term()) -> {Cause :: unicode:chardata(), Remedy :: unicode:chardata()}.
explain(Reason) ->
    barrel_p2p_join:explain('NAME@HOST', Reason).

%%%===================================================================
%%% Callbacks
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    ok = barrel_p2p_endpoint:add_listener(?MODULE),
    self() ! start_round,
    MayJoin = barrel_p2p_endpoint:name(undefined) =/= undefined,
    Status = maps:put(pending, MayJoin andalso barrel_p2p_contacts:unnamed() =/= [], ?NO_STATUS),
    ok = barrel_p2p_lifecycle:report({dns, Status}),
    {ok, #state{status = Status}}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, status() | {error, unknown_call}, #state{}}.
handle_call(status, _From, #state{status = Status} = State) ->
    {reply, Status, State};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast({round_ended, State}, _Before) ->
    {noreply, finish_round(State)};
%% A new endpoint has no links, and does not know where the contacts over TCP are.
handle_cast({endpoint, opened}, State) ->
    start_round_early(State#state{attempts = #{}});
handle_cast({endpoint, _ClosedOrFailed}, State) ->
    {noreply, State};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info(start_round, State) ->
    case barrel_p2p_contacts:unnamed() of
        [] ->
            %% A new token or a changed setting may add names.
            ok = barrel_p2p_lifecycle:report({dns, ?NO_STATUS}),
            Timer = barrel_p2p_routine:send_within(barrel_p2p_config:get(contact_retry_ms), start_round),
            {noreply, #state{timer = Timer}};
        Names ->
            Round = fun() -> gen_server:cast(?MODULE, {round_ended, try_round(Names, State)}) end,
            _ = barrel_p2p_spawn:when_possible(fun() -> proc_lib:spawn_link(Round) end),
            {noreply, State}
    end;
handle_info({check_balancer, Timer}, #state{timer = Timer} = State) ->
    case barrel_p2p_endpoint:path_report() of
        #{balancer := silent} ->
            start_round_early(State);
        #{} ->
            ok = check_balancer_later(Timer),
            {noreply, State}
    end;
handle_info({check_balancer, _FormerTimer}, State) ->
    {noreply, State};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

finish_round(#state{status = Status} = State) ->
    ok = barrel_p2p_lifecycle:report({dns, Status}),
    Timer = erlang:send_after(barrel_p2p_config:get(contact_retry_ms), self(), start_round),
    case map_size(State#state.found) > 0 andalso uses_balancer() of
        true -> ok = check_balancer_later(Timer);
        false -> ok
    end,
    State#state{timer = Timer}.

uses_balancer() ->
    maps:get(balancer, barrel_p2p_endpoint:path_report()) =/= unused.

check_balancer_later(Timer) ->
    _ = erlang:send_after(?BALANCER_MS, self(), {check_balancer, Timer}),
    ok.

%% Without a running timer, a round has begun or is about to.
start_round_early(#state{timer = Timer} = State) ->
    case is_reference(Timer) andalso erlang:cancel_timer(Timer) of
        false -> {noreply, State};
        _ -> handle_info(start_round, State)
    end.

%%%===================================================================
%%% A round
%%%===================================================================

try_round(Names, State) ->
    case {barrel_p2p_endpoint:info(), barrel_p2p_lifecycle:left()} of
        {#{mode := member}, false} ->
            try
                run_round(Names, State)
            catch
                %% The VM has reached its process limit during the round.
                error:{erpc, system_limit} -> State;
                error:{exception, {erpc, system_limit}, _Stack} -> State
            end;
        _ ->
            #state{}
    end.

run_round(Names, #state{round = Last, attempts = Before, status = Logged} = State) ->
    Lookups = parallel(fun(Name) -> {Name, look_up(Name)} end, Names),
    Fresh = [{Name, Groups} || {Name, #{groups := Groups, failures := Failures}} <- Lookups, Groups =/= [] orelse Failures =:= []],
    Found = maps:merge(maps:with(Names, State#state.found), maps:from_list(Fresh)),
    Resolved = [Name || {Name, #{failures := Failures}} <- Lookups, Failures =:= [] orelse lists:member(Name, State#state.resolved)],
    Ranks = ranks(maps:values(Found)),
    Addresses = lists:sort(maps:keys(Ranks)),
    Candidates = not_members(Addresses, Before) -- find_paused(Last + 1, Before),
    Due = lists:sublist(least_recent_first(Candidates, Before, Ranks), ?MAX_DIALS),
    New = parallel(fun(Address) -> {Address, {Last + 1, join_address(Address)}} end, Due),
    Attempts = maps:merge(maps:with(Addresses, Before), maps:from_list(New)),
    Open = not_members(Addresses, Attempts),
    Status = #{
        pending => Open -- maps:keys(Attempts) =/= [],
        empty => [Host || {{_, Host, _}, []} <- Fresh],
        unresolved => [{Host, Reason} || {{_, Host, _}, #{failures := [Reason | _]}} <- Lookups],
        incomplete => Names -- Resolved =/= [],
        failed => [{Address, Reason} || Address <- Open, #{Address := {_, {error, Reason}}} <- [Attempts]]
    },
    ok = log_changes(Logged, Status),
    Counted =
        case barrel_p2p_mode:min_members() =:= majority orelse barrel_p2p_mode:awaits_contact() of
            true -> add_contacts(Found, Attempts, Status);
            false -> Status
        end,
    #state{round = Last + 1, attempts = Attempts, found = Found, resolved = Resolved, status = Counted}.

%% An unreachable member keeps its addresses, so that its contact does not count as a further node.
add_contacts(Found, Attempts, Status) ->
    Members = maps:merge(maps:from_list(list_announced(unreachable)), members_by_address(Attempts)),
    Status#{contacts => maps:map(fun(_Name, Groups) -> to_contacts(lists:append(Groups), Members) end, Found)}.

%% A name may list each node in both address families, of which only one works.
to_contacts(Addresses, Members) ->
    Families = tuple_to_list(lists:partition(fun is_ipv4/1, Addresses)),
    {_, _, Best} = lists:max([{map_size(maps:with(Family, Members)), length(Family), Family} || Family <- Families]),
    lists:usort((Best -- maps:keys(Members)) ++ maps:values(maps:with(Addresses, Members))).

is_ipv4({tcp, Address}) -> is_ipv4(Address);
is_ipv4({Ip, _Port}) -> inet:is_ipv4_address(Ip).

look_up({dns, Host, Port}) ->
    barrel_p2p_discovery:resolve_dns(Host, Port, ?LOOKUP_MS);
look_up({tcp, Host, Port}) ->
    #{groups := Groups} = Found = look_up({dns, Host, Port}),
    Found#{groups := [[{tcp, Address} || Address <- Group] || Group <- Groups]}.

%% The number of the first group that has the address.
ranks(GroupsOfNames) ->
    Ranked = [{Address, Rank} || Groups <- GroupsOfNames, {Rank, Group} <- lists:enumerate(Groups), Address <- Group],
    maps:from_list(lists:reverse(lists:sort(Ranked))).

not_members(Addresses, Attempts) ->
    Addresses -- maps:keys(members_by_address(Attempts)).

%% DNS may list a member under an address that it does not announce, so earlier attempts count too.
members_by_address(Attempts) ->
    Own = [{Address, node()} || Address <- barrel_p2p_addresses:announced()],
    Proven = [
        {Address, Node}
     || {Address, {_, {ok, Node}}} <- maps:to_list(Attempts),
        Node =:= node() orelse barrel_p2p_directory:is_member(Node)
    ],
    maps:from_list(list_announced(up) ++ Own ++ Proven).

list_announced(Wanted) ->
    [
        {Address, Node}
     || {Node, #{status := Status, addresses := Addresses}} <- barrel_p2p_directory:rows(),
        Status =:= Wanted,
        Address <- Addresses
    ].

find_paused(Round, Attempts) ->
    recently_left(Round, Attempts) ++ recently_unreachable(Round, Attempts).

%% A node without a majority of the members may itself be cut off, and keeps dialling.
recently_unreachable(Round, Attempts) ->
    Down = [Member || {_, #{status := unreachable} = Member} <- barrel_p2p_directory:rows()],
    case length(Down) < length(barrel_p2p_directory:members()) of
        true ->
            Addresses = [Address || #{addresses := Announced} <- Down, Address <- Announced],
            Dialled = maps:to_list(maps:with(Addresses, Attempts)),
            [Address || {Address, {At, {error, _}}} <- Dialled, Round - At < ?UNREACHABLE_ROUNDS];
        false ->
            []
    end.

recently_left(Round, Attempts) ->
    RoundMs = barrel_p2p_config:get(contact_retry_ms),
    [Address || {Address, {At, {error, left}}} <- maps:to_list(Attempts), (Round - At) * RoundMs < ?LEFT_MS].

%% Ties are broken by the order of the SRV records, and then randomly, which spreads the joins of nodes that start together.
least_recent_first(Addresses, Attempts, Ranks) ->
    Ranked = [{element(1, maps:get(Address, Attempts, {0, none})), maps:get(Address, Ranks), rand:uniform(), Address} || Address <- Addresses],
    [Address || {_, _, _, Address} <- lists:sort(Ranked)].

join_address(Address) ->
    case barrel_p2p_tcp_fallback:identify(Address) of
        {ok, Node} when Node =/= node() -> join_node(Node);
        {ok, _} = Own -> Own;
        {error, _} = Error -> Error
    end.

join_node(Node) ->
    case barrel_p2p_directory:is_member(Node) orelse barrel_p2p_join:await_found(Node) of
        {error, _} = Error -> Error;
        _ -> {ok, Node}
    end.

parallel(Fun, Items) ->
    Requests = [erpc:send_request(node(), erlang, apply, [Fun, [Item]]) || Item <- Items],
    [erpc:receive_response(Request) || Request <- Requests].

log_changes(#{empty := WasEmpty, unresolved := WasUnresolved, failed := HadFailed}, #{empty := Empty, unresolved := Unresolved, failed := Failed}) ->
    lists:foreach(fun log_unresolved/1, [Lookup || {Host, _} = Lookup <- Unresolved, not lists:keymember(Host, 1, WasUnresolved)]),
    lists:foreach(fun log_empty/1, Empty -- WasEmpty),
    lists:foreach(fun log_failure/1, Failed -- HadFailed).

log_unresolved({Host, Reason}) ->
    barrel_p2p_log:report(warning, "the lookup of a name in contact_nodes failed", #{
        name => barrel_p2p_redact:approve(unicode:characters_to_binary(Host)),
        reason => Reason,
        remedy => <<"repair the name server of this name and of its SRV targets; this node keeps trying">>
    }).

log_empty(Host) ->
    barrel_p2p_log:report(notice, "DNS has no address for a name in contact_nodes", #{
        name => barrel_p2p_redact:approve(unicode:characters_to_binary(Host)),
        remedy => <<"none while its nodes are being created; else correct the name or the name server">>
    }).

log_failure({{tcp, _} = Contact, Reason}) ->
    barrel_p2p_join:report(Contact, Reason);
log_failure({Address, Reason}) ->
    {Cause, Remedy} = explain(Reason),
    barrel_p2p_contact_log:report(Address, Reason, "a contact from DNS was not joined", #{
        address => barrel_p2p_host:format_address(Address),
        cause => unicode:characters_to_binary(Cause),
        remedy => unicode:characters_to_binary(Remedy)
    }).
