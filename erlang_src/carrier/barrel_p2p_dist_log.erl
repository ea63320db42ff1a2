%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Logs why a channel was not opened. OTP itself only answers `pang'.
%%%
%%% A node that also has another carrier is moving from TCP, and OTP does not try that carrier after a
%%% failure. There each unreached peer is a warning. Other nodes log a notice, and only for what looks
%%% like a firewall before a node that is no member, because calls to stopped nodes are common.
%%%
%%% A peer is logged once for each cause, until a dial reaches it. The transport logs refused links.
%%% A temporary process watches each dial, because OTP's setup timer kills the dialling process.
-module(barrel_p2p_dist_log).

%% API
-export([watch_dial/2, report_refusal/1]).
%% Internal
-export([create_table/0]).

%% {Node, Cause} for each logged failure. `barrel_p2p_dist_sup' owns the table.
-define(TABLE, ?MODULE).
%% A full table is emptied, because a program may dial any number of names.
-define(MAX_ROWS, 4096).
%% Time limit for finding the addresses of a dial that was killed.
-define(LOOKUP_MS, 1000).

%% @doc Runs `Dial' in the caller, and returns its result.
-spec watch_dial(node(), Dial :: fun(() -> Result)) -> Result when
    Result :: {ok, Stream :: term(), barrel_p2p_nif:peer()} | {error, term()}.
watch_dial(Node, Dial) ->
    Owner = self(),
    Watcher = spawn(fun() -> await_outcome(Node, erlang:monitor(process, Owner)) end),
    Result = Dial(),
    Watcher ! outcome(Result),
    Result.

%% @doc Logs that this node has refused a channel because it drains.
-spec report_refusal(node()) -> ok.
report_refusal(Node) ->
    case lists:member({Node, draining}, ets:lookup(?TABLE, Node)) of
        true ->
            ok;
        false ->
            ok = remember(Node, draining),
            barrel_p2p_log:report(warning, "a new distribution channel was refused, because this node drains", #{
                peer => Node,
                remedy => "the peer's messages are dropped; if they are needed, connect to it from this node"
            })
    end.

%% @private
-spec create_table() -> ok.
create_table() ->
    ?TABLE = ets:new(?TABLE, [named_table, public, bag]),
    ok.

outcome({ok, _Stream, _Peer}) -> reached;
outcome({error, Reason}) -> {failed, Reason}.

await_outcome(Node, Monitor) ->
    try
        receive
            reached -> ets:delete(?TABLE, Node);
            {failed, Reason} -> handle_failure(Node, Reason);
            {'DOWN', Monitor, process, _, setup_timer_timeout} -> handle_failure(Node, timeout);
            %% the peer's own dial has won
            {'DOWN', Monitor, process, _, _} -> ok
        end
    catch
        %% the distribution has stopped, and the table is gone
        error:badarg -> ok
    end.

handle_failure(Node, timeout) ->
    case barrel_p2p_discovery:resolve(Node, ?LOOKUP_MS) of
        {ok, Addresses} -> maybe_report(Node, unreachable, Addresses);
        {error, _} -> maybe_report(Node, no_address, [])
    end;
handle_failure(Node, {connect, {unreachable, Addresses}}) ->
    maybe_report(Node, unreachable, Addresses);
handle_failure(Node, {connect, {Cause, Address}}) when Cause =:= econnrefused; Cause =:= no_route ->
    maybe_report(Node, Cause, [Address]);
handle_failure(Node, {no_address, _}) ->
    maybe_report(Node, no_address, []);
handle_failure(_Node, _Reason) ->
    ok.

maybe_report(Node, Cause, Addresses) ->
    %% a client logs to its standard output, where the entry would become part of a result
    IsClient = barrel_p2p_endpoint:name(undefined) =:= undefined,
    case IsClient orelse lists:member({Node, Cause}, ets:lookup(?TABLE, Node)) of
        true -> ok;
        false -> report(Node, Cause, Addresses, other_carriers())
    end.

report(Node, Cause, Addresses, []) when Cause =:= unreachable; Cause =:= no_route ->
    case barrel_p2p_directory:lookup(Node) of
        {ok, _} -> ok;
        {error, not_found} -> log(notice, Node, Cause, Addresses, remedy(Cause))
    end;
report(_Node, _Cause, _Addresses, []) ->
    ok;
report(Node, Cause, Addresses, [Carrier | _]) ->
    Remedy = [
        remedy(Cause), ". Until then, restart this node with -proto_dist barrel_p2p ", Carrier,
        ", because OTP dials only with the last carrier"
    ],
    log(warning, Node, Cause, Addresses, Remedy).

log(Level, Node, Cause, Addresses, Remedy) ->
    ok = remember(Node, Cause),
    Where = [[" at ", barrel_p2p_host:format_address(Address)] || Address <- Addresses],
    barrel_p2p_log:report(Level, "a node was not reached over UDP", #{
        peer => Node,
        cause => unicode:characters_to_binary([describe(Cause) | lists:join(" and", Where)]),
        remedy => unicode:characters_to_binary(Remedy)
    }).

remember(Node, Cause) ->
    ok = make_room(ets:info(?TABLE, size)),
    true = ets:insert(?TABLE, {Node, Cause}),
    ok.

make_room(Rows) when Rows < ?MAX_ROWS ->
    ok;
make_room(_Rows) ->
    true = ets:delete_all_objects(?TABLE),
    ok.

describe(unreachable) -> "there was no answer";
describe(econnrefused) -> "the port is closed";
describe(no_route) -> "a missing route or a firewall blocks the port";
describe(no_address) -> "no discovery backend knows its address".

remedy(no_address) ->
    "if it runs, check that its host name resolves, and set the same listen_port on all nodes";
remedy(_Cause) ->
    "if it runs, let UDP pass to this port in both directions, "
    "and check that it has the carrier barrel_p2p with this listen_port".

other_carriers() ->
    case init:get_argument(proto_dist) of
        {ok, [Carriers | _]} -> lists:delete("barrel_p2p", Carriers);
        error -> []
    end.
