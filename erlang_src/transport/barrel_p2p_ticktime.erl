%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Derives the idle timeout of links from `net_ticktime', if that is set and `idle_timeout_ms' is not.
%%%
%%% The tick time can come from the configuration, from `net_kernel:start/2' and from `net_kernel:set_net_ticktime/1'.
%%% Only `net_kernel' knows the result, and it announces no change. So this server asks it when the
%%% endpoint or a channel opens, and at each tick of a channel.
-module(barrel_p2p_ticktime).
-behaviour(gen_server).

%% API
-export([start_link/0, follow/0, idle_timeout_ms/0, applied_timeout_ms/0, seconds/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2]).

%% OTP's default, in seconds. The kernel's environment holds it whether or not the user has set it.
-define(DEFAULT_TICKTIME, 60).
%% Ticks end a silent connection after at most 1.25 times `net_ticktime'. A link lasts that long, so that ticks decide.
-define(MS_PER_SECOND_OF_TICKTIME, 1250).
-define(IS_SET, {?MODULE, is_set}).
-define(APPLIED_MS, {?MODULE, applied_ms}).

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Applies {@link idle_timeout_ms/0} to the open endpoint and its links. Returns at once, because `net_kernel' may
%% be waiting for the caller.
-spec follow() -> ok.
follow() ->
    case barrel_p2p_config:configured(idle_timeout_ms) of
        true -> ok;
        false -> gen_server:cast(?MODULE, follow)
    end.

%% @doc Returns the idle timeout that links must have. Calls `net_kernel'.
-spec idle_timeout_ms() -> pos_integer().
idle_timeout_ms() ->
    Opened = barrel_p2p_settings:value(idle_timeout_ms),
    case barrel_p2p_config:configured(idle_timeout_ms) orelse ticktime() of
        Seconds when is_integer(Seconds) -> max(Opened, Seconds * ?MS_PER_SECOND_OF_TICKTIME);
        _ -> Opened
    end.

%% @doc Returns the idle timeout that links have now, without a call to `net_kernel'.
-spec applied_timeout_ms() -> pos_integer().
applied_timeout_ms() ->
    Opened = barrel_p2p_settings:value(idle_timeout_ms),
    case barrel_p2p_config:configured(idle_timeout_ms) of
        true -> Opened;
        false -> persistent_term:get(?APPLIED_MS, Opened)
    end.

%% @doc Returns `net_ticktime', or its default without distribution. Calls `net_kernel'.
-spec seconds() -> pos_integer().
seconds() ->
    try ticktime() of
        not_set -> ?DEFAULT_TICKTIME;
        Seconds -> Seconds
    catch
        exit:_ -> ?DEFAULT_TICKTIME
    end.

%% @private The endpoint may have reopened before this server has restarted.
-spec init([]) -> {ok, nothing}.
init([]) ->
    case barrel_p2p_endpoint:handle() of
        {ok, _Handle} -> ok = follow();
        {error, closed} -> ok
    end,
    {ok, nothing}.

%% @private
-spec handle_call(term(), gen_server:from(), State) -> {reply, {error, unknown_call}, State}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

%% @private
-spec handle_cast(term(), State) -> {noreply, State}.
handle_cast(follow, State) ->
    _ = update_endpoint(),
    {noreply, State};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

update_endpoint() ->
    try {idle_timeout_ms(), barrel_p2p_endpoint:handle()} of
        {Ms, {ok, Handle}} ->
            ok = persistent_term:put(?APPLIED_MS, Ms),
            barrel_p2p_nif:node_idle_timeout(Handle, Ms);
        {_, {error, closed}} ->
            {error, closed}
    catch
        %% The distribution or the VM is stopping.
        exit:_ -> {error, closed}
    end.

ticktime() ->
    case net_kernel:get_net_ticktime() of
        {ongoing_change_to, Seconds} -> if_set(Seconds);
        ignored -> not_set;
        Seconds -> if_set(Seconds)
    end.

if_set(Seconds) ->
    Known = persistent_term:get(?IS_SET, undefined),
    IsSet = Seconds =/= ?DEFAULT_TICKTIME orelse Known =:= true orelse Known =:= undefined andalso is_configured(),
    _ = IsSet =:= Known orelse persistent_term:put(?IS_SET, IsSet),
    case IsSet of
        true -> Seconds;
        false -> not_set
    end.

%% Only the state of the application controller tells the values of configuration files from defaults.
is_configured() ->
    Flags = [Words || {kernel, Words} <- init:get_arguments()],
    Files = [Env || Field <- tuple_to_list(sys:get_state(application_controller)), is_list(Field), {kernel, [_ | _] = Env} <- Field],
    lists:member("net_ticktime", lists:append(Flags)) orelse lists:keymember(net_ticktime, 1, lists:append(Files)).
