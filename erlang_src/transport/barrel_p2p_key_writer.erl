%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Saves what a node needs after a restart: its own key and the last-seen times of its peers.
%%%
%%% A new node keeps its key in memory, so that a short-lived tool leaves no files. The key is written when the
%%% application starts ({@link write_key/0}), or by this server one minute after the boot.
%%%
%%% Disk errors never crash the server. A failure to write the key is logged once per cause and retried.
-module(barrel_p2p_key_writer).
-behaviour(gen_server).

%% API
-export([start_link/0, write_key/0, write_key_at_start/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

%% Longer than a short-lived tool runs.
-define(KEY_MS, 60000).
%% An operator who has made room may restart the node soon afterwards.
-define(RETRY_MS, 1000).
%% Last-seen times identify nodes that have been absent for 30 days, so hourly is precise enough.
-define(SEEN_MS, 3600000).
%% The first write comes early, for nodes that restart often.
-define(FIRST_SEEN_MS, 300000).

-record(state, {
    %% The last failure that was logged.
    reported :: term()
}).

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Writes the key and certificate of this node unless they are on disk. Does nothing without an open endpoint. If
%% another key was put into the directory since the boot, reopens the endpoint with that key.
-spec write_key() -> ok | {error, Reason :: {atom(), Text :: binary()} | term()}.
write_key() ->
    case barrel_p2p_endpoint:info() of
        #{mode := member, cert_dir := CertDir} ->
            {ok, Endpoint} = barrel_p2p_endpoint:handle(),
            case barrel_p2p_nif:node_write_key(Endpoint, CertDir) of
                {error, closed} -> ok;
                {error, {other_key, _}} -> barrel_p2p_endpoint:renew();
                Written -> Written
            end;
        _ ->
            ok
    end.

%% @doc Like {@link write_key/0}, but the key stays in memory without an error if the disk is full or
%% denies writes. The server writes it when there is room.
-spec write_key_at_start() -> ok | {error, term()}.
write_key_at_start() ->
    case write_key_if_allowed() of
        {error, {disk_full, _}} -> gen_server:cast(?MODULE, write_key);
        Result -> Result
    end.

%% The start-up check reports a directory that denies writes.
write_key_if_allowed() ->
    case write_key() of
        {error, {Code, _}} when Code =:= read_only; Code =:= permission_denied -> ok;
        Result -> Result
    end.

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    %% No write on termination: it would delay the supervisor's restart of barrel_p2p_endpoint.
    schedule(key, ?KEY_MS),
    schedule(seen, ?FIRST_SEEN_MS),
    {ok, #state{}}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, {error, unknown_call}, #state{}}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(write_key, State) ->
    handle_info(retry, State);
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info(key, State) ->
    schedule(key, ?KEY_MS),
    %% Without the application there is no start-up check. A hidden node, or one with a token, is not pinned.
    HasApplication = is_pid(whereis(barrel_p2p_vm:supervisor())),
    case HasApplication orelse barrel_p2p_flags:is_hidden() orelse barrel_p2p_token:is_required() of
        true -> {noreply, report(write_key_if_allowed(), State)};
        false -> {noreply, report(write_key(), State)}
    end;
handle_info(retry, State) ->
    Result = write_key_if_allowed(),
    case Result of
        {error, {disk_full, _}} -> schedule(retry, ?RETRY_MS);
        _ -> ok
    end,
    {noreply, report(Result, State)};
handle_info(seen, State) ->
    schedule(seen, ?SEEN_MS),
    _ = write_seen(),
    {noreply, State};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%%%===================================================================
%%% Internal
%%%===================================================================

schedule(What, Ms) ->
    _ = erlang:send_after(Ms, self(), What),
    ok.

report(ok, State) ->
    State#state{reported = undefined};
report({error, Reason}, #state{reported = Reason} = State) ->
    State;
%% The text names another temporary file each time.
report({error, {disk_full, _}}, #state{reported = {disk_full, _}} = State) ->
    State;
report({error, Reason}, State) ->
    barrel_p2p_log:report(error, "the key of this node cannot be written: after a restart it is a new node to its peers", #{
        reason => reason(Reason)
    }),
    State#state{reported = Reason}.

reason({_, Text}) when is_binary(Text) -> Text;
reason(Reason) -> Reason.

%% Linked peers and reachable members both count as seen. Nothing is written for a node without a stored key.
write_seen() ->
    case barrel_p2p_endpoint:trust() of
        {ok, Trust} -> barrel_p2p_nif:trust_mark_seen(Trust, barrel_p2p_dist_keys:present());
        {error, closed} -> ok
    end.
