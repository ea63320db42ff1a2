%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Opens and accepts the streams that continue sleeping channels.
%%%
%%% A dial allows its peer the silence that a link would allow. It fails earlier only on proof that the
%%% channel is gone. It never calls `net_kernel', which may itself wait for room in the channel.
-module(barrel_p2p_dist_wake).

%% API
-export([prepare/3, backlog_bytes/1, start_dial/2, stop_dial/1, report_failure/2]).
%% Process entry points
-export([accept/2, run_dial/3]).

-export_type([sleeper/0, failure/0]).

%% The peer of a sleeping channel, and the packets that wait for it.
-type sleeper() :: #{
    node := node(),
    peer := barrel_p2p_nif:peer(),
    %% that of the member's record, which also rises when only its application restarts
    incarnation := non_neg_integer() | undefined,
    address := barrel_p2p_discovery:address(),
    endpoint := barrel_p2p_nif:node_handle(),
    backlog := barrel_p2p_nif:stream()
}.
-type failure() :: timeout | restarted | closed_port | endpoint_closed | {auth, term()}.

%% The pause after a failed attempt, and between two looks at the evidence. Time is counted in these
%% steps, so that a pause of this node does not count against the peer.
-define(STEP_MS, 100).
%% The pause after a refusal, which has cost both ends a handshake.
-define(REFUSED_MS, 1000).
%% Refusals that come from the peer itself, and that also end a link.
-define(VERDICTS, [changed_key, unknown_key, distrusted, token_expired, token_revoked]).

%% @doc Returns `none' if the link of the stream is a reason to stay awake.
-spec prepare(node(), barrel_p2p_nif:stream(), if_useful | forced) -> {ok, sleeper()} | none.
prepare(Node, Stream, Rule) ->
    case barrel_p2p_endpoint:handle() of
        {ok, Endpoint} -> prepare(Node, Stream, Rule, Endpoint);
        {error, closed} -> none
    end.

prepare(Node, Stream, Rule, Endpoint) ->
    case barrel_p2p_nif:dist_backlog(Endpoint, Stream, Rule) of
        {ok, Backlog, Address} ->
            {ok, #{
                node => Node,
                peer => barrel_p2p_nif:dist_peer(Stream),
                incarnation => record_incarnation(Node),
                address => Address,
                endpoint => Endpoint,
                backlog => Backlog
            }};
        none ->
            none
    end.

%% @doc Returns the bytes of the packets that wait for the next stream.
-spec backlog_bytes(sleeper()) -> non_neg_integer().
backlog_bytes(#{backlog := Backlog}) ->
    {ok, _Received, _Sent, Queued} = barrel_p2p_nif:dist_stat(Backlog),
    Queued.

%%%===================================================================
%%% Dialling
%%%===================================================================

%% @doc Opens a stream to the same start of the same peer in a linked process, which sends
%% `{dialled, Pid, {ok, Stream} | {error, failure()}}'. The stream belongs to that process, so the
%% caller takes it over before {@link stop_dial/1}.
-spec start_dial(sleeper(), DelayMs :: non_neg_integer()) -> pid().
start_dial(Sleeper, DelayMs) ->
    Args = [self(), Sleeper, DelayMs],
    barrel_p2p_spawn:with_options(?MODULE, run_dial, Args, [link, {priority, high}]).

-spec stop_dial(pid()) -> ok.
stop_dial(Dialler) ->
    true = unlink(Dialler),
    true = exit(Dialler, kill),
    ok.

%% @private
-spec run_dial(pid(), sleeper(), non_neg_integer()) -> ok.
run_dial(Caller, Sleeper, DelayMs) ->
    timer:sleep(DelayMs),
    Caller ! {dialled, self(), dial(Sleeper)},
    timer:sleep(infinity).

-spec dial(sleeper()) -> {ok, barrel_p2p_nif:stream()} | {error, failure()}.
dial(Sleeper) ->
    %% An outage may last for the idle timeout. One attempt of the transport must fit behind it.
    AttemptMs = barrel_p2p_settings:value(auth_handshake_timeout) * 2 div 5,
    attempt(Sleeper, barrel_p2p_ticktime:applied_timeout_ms() + AttemptMs).

attempt(#{endpoint := Endpoint, node := Node, address := Address} = Sleeper, LeftMs) ->
    LongestMs = max(LeftMs, barrel_p2p_settings:longest_dial_ms()),
    case barrel_p2p_dial:reopen(Endpoint, Node, Address, LongestMs) of
        {error, closed} -> {error, endpoint_closed};
        Stream -> await_up(Stream, Sleeper, LeftMs)
    end.

await_up(Stream, Sleeper, LeftMs) ->
    Start = barrel_p2p_time:now_ms(),
    receive
        {barrel_p2p, Stream, {up, Peer}} ->
            check_peer(Stream, Peer, Sleeper);
        {barrel_p2p, Stream, {failed, Reason}} ->
            WaitedMs = min(barrel_p2p_time:now_ms() - Start, ?STEP_MS),
            handle_failure(Reason, Sleeper, LeftMs - WaitedMs)
    after ?STEP_MS ->
        NowLeftMs = LeftMs - silent_ms(Sleeper),
        case find_failure(Sleeper, NowLeftMs) of
            none -> await_up(Stream, Sleeper, NowLeftMs);
            Failure -> abandon(Stream, Failure)
        end
    end.

%% How much of the last step counts against the peer.
silent_ms(#{node := Node}) ->
    case barrel_p2p_endpoint:poll_vm(atom_to_binary(Node)) of
        true -> 0;
        false -> ?STEP_MS
    end.

%% A conflict passes when the other link has ended.
handle_failure({auth, Code}, Sleeper, LeftMs) when Code =:= conflict; Code =:= {refused, conflict} ->
    retry(Sleeper, ?REFUSED_MS, LeftMs - ?REFUSED_MS);
%% A refusal without a verdict may come from a stranger at one of the addresses. It counts only
%% after a new incarnation, or if it lasts.
handle_failure({auth, _} = Reason, #{node := Node, incarnation := Known} = Sleeper, LeftMs) ->
    IsLast = LeftMs =< 2 * ?REFUSED_MS,
    case is_verdict(Reason) orelse IsLast orelse has_new_incarnation(Node, Known) of
        true -> {error, Reason};
        false -> retry(Sleeper, ?REFUSED_MS, LeftMs - ?REFUSED_MS)
    end;
handle_failure(_Reason, Sleeper, LeftMs) ->
    retry(Sleeper, ?STEP_MS, LeftMs - ?STEP_MS).

is_verdict({auth, {refused, Code}}) -> lists:member(Code, ?VERDICTS);
is_verdict({auth, Code}) -> lists:member(Code, ?VERDICTS).

has_new_incarnation(Node, Known) ->
    not lists:member(record_incarnation(Node), [Known, undefined]).

record_incarnation(Node) ->
    case barrel_p2p_directory:lookup(Node) of
        {ok, #{incarnation := Incarnation}} -> Incarnation;
        {error, not_found} -> undefined
    end.

retry(Sleeper, PauseMs, LeftMs) ->
    timer:sleep(PauseMs),
    case find_failure(Sleeper, LeftMs) of
        none -> attempt(Sleeper, LeftMs);
        Failure -> {error, Failure}
    end.

find_failure(#{endpoint := Endpoint, address := Address}, LeftMs) ->
    case barrel_p2p_nif:node_port_closed(Endpoint, Address) of
        true -> closed_port;
        false when LeftMs =< 0 -> timeout;
        false -> none
    end.

check_peer(Stream, Peer, #{peer := Known}) ->
    case is_same_start(Peer, Known) of
        true -> {ok, Stream};
        false -> abandon(Stream, restarted)
    end.

abandon(Stream, Failure) ->
    ok = barrel_p2p_nif:dist_close(Stream),
    {error, Failure}.

is_same_start(Peer, Known) ->
    maps:with([key, incarnation], Peer) =:= maps:with([key, incarnation], Known).

%% @doc Logs why a channel ends instead of waking. Another process logs, because a handler may
%% write to this very channel.
-spec report_failure(node(), Cause :: term()) -> ok.
report_failure(_Node, StreamEnd) when StreamEnd =:= finished; StreamEnd =:= failed ->
    ok;
report_failure(Node, Cause) ->
    {Level, Fields} = describe(Cause),
    barrel_p2p_log:report_later(Level, "a sleeping channel was lost", Fields#{peer => Node}).

describe(timeout) ->
    {warning, #{
        cause => "no link came up within the idle timeout",
        remedy => "check the peer and the network; if they may pause for so long, raise idle_timeout_ms"
    }};
describe(closed_port) ->
    {warning, #{
        cause => "the port of the peer is closed",
        remedy => "check whether the peer was killed; if its firewall rejects packets, set icmp_hints to false"
    }};
describe({stopped, Bytes}) ->
    {warning, #{
        cause => "the distribution stopped before the channel was awake, and messages were dropped",
        bytes => Bytes,
        remedy => "check the peer and the network; wait for a reply to messages that must arrive"
    }};
describe({disconnected, Bytes}) ->
    {warning, #{
        cause => "the channel was disconnected before it was awake, and messages were dropped",
        bytes => Bytes,
        remedy => "wait for a reply to messages that must arrive, and disconnect afterwards"
    }};
describe({withdrawn, Code}) ->
    {warning, #{
        cause => "one of the two nodes no longer admits the other",
        code => Code,
        remedy => "none if a key, a token or a node was replaced on purpose; else run barrel_p2p doctor"
    }};
describe({unexpected, _Event} = Cause) ->
    {warning, #{cause => Cause, remedy => "report this; dist_sleep_ms infinity keeps channels awake"}};
%% The peer has stopped or disconnected, or another node or the transport has logged the cause.
describe(Cause) ->
    {info, #{cause => Cause}}.

%%%===================================================================
%%% Accepting
%%%===================================================================

%% @doc Reads the first words of an incoming stream, and passes the stream to the closer of its channel.
-spec accept(barrel_p2p_nif:stream(), barrel_p2p_nif:peer()) -> ok.
accept(Stream, Peer) ->
    _ = barrel_p2p_nif:dist_owner(Stream, both, self()),
    read_request(Stream, Peer, none).

read_request(Stream, Peer, Lost) ->
    case barrel_p2p_dist_word:await(Stream) of
        {ok, lost, Number} when Lost =:= none ->
            read_request(Stream, Peer, Number);
        {ok, Word, Ticket} when Word =:= resume; Word =:= gone ->
            hand_over({request, Word, Ticket, Stream, Lost}, find_closer(Peer));
        _ ->
            barrel_p2p_nif:dist_close(Stream)
    end.

hand_over({request, _Word, _Ticket, Stream, _Lost} = Request, {ok, Closer}) ->
    _ = barrel_p2p_nif:dist_owner(Stream, both, Closer),
    Closer ! Request,
    ok;
hand_over({request, _Word, Ticket, Stream, _Lost}, error) ->
    ok = barrel_p2p_dist_word:send(Stream, gone, Ticket),
    barrel_p2p_nif:dist_close(Stream).

find_closer(#{name := Name} = Peer) ->
    try barrel_p2p_dist_closer:find(binary_to_existing_atom(Name)) of
        {ok, Closer, Known} ->
            case is_same_start(Peer, Known) of
                true -> {ok, Closer};
                false -> error
            end;
        error ->
            error
    catch
        error:badarg -> error
    end.
