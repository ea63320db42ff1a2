%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Readiness: whether a load balancer should send work to this node.
%%%
%%% The process tracks the joins of `contact_nodes'. A starting node is not ready until it has joined one of
%%% them. If none is reachable it is ready too, because it may be the first node of the cluster.
-module(barrel_p2p_ready).
-behaviour(gen_server).

%% API
-export([ready/0, format_reason/1]).
%% Internal
-export([start_link/0, is_joining/0]).
%% Internal, exported for tests
-export([boot/1]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-export_type([reason/0]).

-type reason() ::
    not_started
    %% other applications have not started yet
    | starting
    | stopping
    | not_distributed
    | endpoint_closed
    %% contacts that have not answered yet
    | {joining, [node()]}
    %% contacts that were reached but refused in authentication; no contact was joined
    | {refused, [node()]}
    %% `joining' and `refused' for contacts from DNS; `unresolved' until their lookup has succeeded once
    | {dns, joining | refused | unresolved}
    | draining.

-type state() :: joined | #{Contact :: node() => waiting | unreachable | refused}.

%% @doc Returns `ok' if this node is ready, or all reasons why it is not.
-spec ready() -> ok | {error, [reason(), ...]}.
ready() ->
    Checks = [fun() -> boot(init:get_status()) end, fun endpoint/0, fun contacts/0, fun drain/0],
    case lists:append([Check() || Check <- Checks]) of
        [] -> ok;
        Reasons -> {error, Reasons}
    end.

%% @private Whether a contact may still answer. Also `true' until this process has started.
-spec is_joining() -> boolean().
is_joining() ->
    Reasons = contacts(),
    lists:member(not_started, Reasons) orelse lists:member({dns, joining}, Reasons) orelse lists:member({dns, unresolved}, Reasons) orelse
        lists:keymember(joining, 1, Reasons).

%% @doc Returns a readable text for a reason.
-spec format_reason(reason()) -> binary().
format_reason(not_started) -> <<"the application barrel_p2p does not run">>;
format_reason(starting) -> <<"the node is starting">>;
format_reason(stopping) -> <<"the node is stopping">>;
format_reason(not_distributed) -> <<"the node has no name">>;
format_reason(endpoint_closed) -> <<"no UDP port is open">>;
format_reason({joining, Nodes}) -> names("the node is joining ", Nodes);
format_reason({refused, Nodes}) -> names("the node was not joined with ", Nodes);
format_reason({dns, joining}) -> <<"the node is joining its contacts from DNS">>;
format_reason({dns, refused}) -> <<"the node was not joined with its contacts from DNS">>;
format_reason({dns, unresolved}) -> <<"the lookup of the node's contacts in DNS fails">>;
format_reason(draining) -> <<"the node is draining">>.

names(Text, Nodes) ->
    unicode:characters_to_binary([Text | lists:join(", ", [atom_to_list(Node) || Node <- Nodes])]).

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

contacts() ->
    try
        gen_server:call(?MODULE, contacts)
    catch
        exit:_ -> [not_started]
    end.

drain() ->
    [draining || barrel_p2p_drain_flag:is_set()].

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

-spec init([]) -> {ok, state()}.
init([]) ->
    ok = barrel_p2p_events:subscribe(self()),
    case barrel_p2p_gossip:members() of
        %% a member may have joined before this process started
        [_] -> {ok, maps:from_keys(barrel_p2p_contacts:names() -- [node()], waiting)};
        _ -> {ok, joined}
    end.

-spec handle_call(term(), gen_server:from(), state()) -> {reply, [reason()] | {error, unknown_call}, state()}.
handle_call(contacts, _From, joined) ->
    {reply, [], joined};
handle_call(contacts, _From, Contacts) ->
    WithState = fun(Wanted) -> [Node || {Node, State} <- lists:sort(maps:to_list(Contacts)), State =:= Wanted] end,
    Reasons =
        case {WithState(waiting), WithState(refused)} of
            {[], []} -> [];
            {[], Refused} -> [{refused, Refused}];
            {Waiting, _} -> [{joining, Waiting}]
        end,
    {reply, Reasons ++ dns(barrel_p2p_dns_contacts:status()), Contacts};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), state()) -> {noreply, state()}.
handle_cast(_Message, State) ->
    {noreply, State}.

-spec handle_info(term(), state()) -> {noreply, state()}.
handle_info({barrel_p2p_event, Event}, State) ->
    {noreply, apply_event(Event, State)};
handle_info(_Message, State) ->
    {noreply, State}.

%% Uses `node_up' because `joined' is sent before the members are known.
apply_event({node_up, _}, _State) -> joined;
apply_event({join_failed, Node, Reason}, Contacts) when is_map_key(Node, Contacts) -> Contacts#{Node := outcome(Reason)};
apply_event(_Event, State) -> State.

dns(#{pending := true}) -> [{dns, joining}];
dns(#{failed := Failed, incomplete := Incomplete}) ->
    [{dns, refused} || lists:member(refused, [outcome(Reason) || {_, Reason} <- Failed])] ++ [{dns, unresolved} || Incomplete].

outcome({auth, _}) -> refused;
outcome(_) -> unreachable.
