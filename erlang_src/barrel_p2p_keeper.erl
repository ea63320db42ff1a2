%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Writes to the disk what a node needs after its restart: its own key, and when others were last seen.
%%%
%%% A new node has its key in memory alone. A tool that connects, asks something and ends leaves no file that way. The key
%%% is written when the application starts ({@link write_key/0}), or by this process a minute after the boot. Rust
%%% writes it earlier when a peer of an older release would pin it.
%%%
%%% The process belongs to `barrel_p2p_dist_sup'. It never ends because of a disk: a failure is an error in the log, said
%%% once for each cause, and is tried again.
-module(barrel_p2p_keeper).
-behaviour(gen_server).

%% API
-export([start_link/0, write_key/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

%% Tools end earlier.
-define(KEY_MS, 60000).
%% Nodes that were not seen for 30 days are told from others by these dates.
-define(SEEN_MS, 3600000).
%% The first time, for nodes that are started again often.
-define(FIRST_SEEN_MS, 300000).

-record(state, {
    %% the last failure, which is in the log
    reported :: term()
}).

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Writes key and certificate of this node, unless they are on the disk. Without an open endpoint there is nothing to
%% write. If another key was placed in the directory since the boot, the endpoint is opened again with that one.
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

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    %% It does not write when it ends: the supervisor waits for that before it starts the endpoint's owner again.
    again(key, ?KEY_MS),
    again(seen, ?FIRST_SEEN_MS),
    {ok, #state{}}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, {error, unknown_call}, #state{}}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(_Message, State) ->
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info(key, State) ->
    again(key, ?KEY_MS),
    {noreply, report(write_key(), State)};
handle_info(seen, State) ->
    again(seen, ?SEEN_MS),
    _ = write_seen(),
    {noreply, State};
handle_info(_Message, State) ->
    {noreply, State}.

%%%===================================================================
%%% Internal
%%%===================================================================

again(What, Ms) ->
    _ = erlang:send_after(Ms, self(), What),
    ok.

report(ok, State) ->
    State#state{reported = undefined};
report({error, Reason}, #state{reported = Reason} = State) ->
    State;
report({error, Reason}, State) ->
    barrel_p2p_log:report(error, "the key of this node cannot be written: after a restart it is a new node to its peers", #{
        reason => reason(Reason)
    }),
    State#state{reported = Reason}.

reason({_, Text}) when is_binary(Text) -> Text;
reason(Reason) -> Reason.

%% Members are seen by others, too; a link is one's own sight. Without a pin nothing is written.
write_seen() ->
    case barrel_p2p_endpoint:trust() of
        {ok, Trust} -> barrel_p2p_nif:trust_saw(Trust, barrel_p2p_dist_keys:present());
        {error, closed} -> ok
    end.
