%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Keeps a security setting from becoming weaker when its key is removed or a release upgrade resets it.
%%%
%%% An upgrade replaces the environment of every application with that of the files, which discards all values from
%%% `application:set_env/3'. {@link get_env/2} runs in the calling process and remembers the values that it sees. It
%%% returns the remembered one if the environment has a weaker value that no one has chosen: the key is missing, or an
%%% upgrade has brought back the default or an earlier value.
%%%
%%% This process looks at the settings once a second, because OTP reports no change. It writes kept values back into
%%% the environment, and logs that. A key of its own, which an upgrade discards too, shows that one has happened.
%%%
%%% `barrel_p2p_dist_sup' owns the table. Without it nothing is remembered.
-module(barrel_p2p_safeguard).
-behaviour(gen_server).

%% API
-export([create_table/0, start_link/0, get_env/2, upgraded/1, marker/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-type given() :: {ok, term()} | undefined.

-define(TABLE, ?MODULE).
-define(MARKER, '$safeguard').
-define(PERIOD_MS, 1000).
%% Earlier values of one key that are remembered, besides the first.
-define(MAX_EARLIER, 64).
%% The kernel parameters that are kept, like the column `weaker' of barrel_p2p_config.
-define(KERNEL_KEYS, #{inet_dist_use_interface => address, inet_dist_listen_options => removed}).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Creates the table, owned by the calling process, and remembers the current values.
-spec create_table() -> ok.
create_table() ->
    ok = set_marker(),
    ?TABLE = ets:new(?TABLE, [named_table, public, {read_concurrency, true}]),
    true = ets:insert(?TABLE, [{{App, Key}, given(App, Key), []} || {App, Key} <- settings()]),
    ok.

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Like `application:get_env/2', but a security setting that was lost keeps its value. `nil' counts as no value,
%% except for the secret.
-spec get_env(barrel_p2p | kernel, atom()) -> given().
get_env(App, Key) ->
    Given = given(App, Key),
    case lookup({App, Key}) of
        [{_, Last, _} = Row] when Last =/= Given ->
            WasReset = was_reset(),
            case is_lost(Given, Row, WasReset) of
                true -> Last;
                %% The upgrade may be half done, so only the server remembers its values.
                false when WasReset -> Given;
                false -> remember(Given, Row)
            end;
        _ ->
            Given
    end.

%% @doc Reports the end of a release upgrade, with the keys that it has removed. Asynchronous, because the caller is the
%% application controller.
-spec upgraded(Removed :: [atom()]) -> ok.
upgraded(Removed) ->
    gen_server:cast(?MODULE, {upgraded, Removed}).

%% @doc Returns the key that this module keeps in the environment of `barrel_p2p'.
-spec marker() -> atom().
marker() ->
    ?MARKER.

%%%===================================================================
%%% gen_server
%%%===================================================================

%% @private
-spec init([]) -> {ok, nothing}.
init([]) ->
    _ = barrel_p2p_routine:send_within(?PERIOD_MS, check),
    {ok, nothing}.

%% @private
-spec handle_call(term(), gen_server:from(), State) -> {reply, {error, unknown_call}, State}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

%% @private
-spec handle_cast(term(), State) -> {noreply, State}.
handle_cast({upgraded, Removed}, State) ->
    ok = check(),
    _ = lists:member(cluster_secret, Removed) andalso refuse_if_secret_unknown(),
    {noreply, State};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%% @private
-spec handle_info(term(), State) -> {noreply, State}.
handle_info(check, State) ->
    ok = check(),
    _ = barrel_p2p_routine:send_within(?PERIOD_MS, check),
    {noreply, State};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%%%===================================================================
%%% Restoring
%%%===================================================================

check() ->
    case was_reset() orelse changed() =/= [] of
        true ->
            %% The reply shows that the application controller is not in the middle of an upgrade.
            _ = application:which_applications(infinity),
            WasReset = was_reset(),
            lists:foreach(fun({Given, Row}) -> settle(Given, Row, WasReset) end, changed()),
            _ = WasReset andalso set_marker(),
            ok;
        false ->
            ok
    end.

changed() ->
    [{Given, Row} || {{App, Key}, Last, _} = Row <- ets:tab2list(?TABLE), Given <- [given(App, Key)], Given =/= Last].

settle(Given, {{App, Key}, Last, _} = Row, WasReset) ->
    case is_lost(Given, Row, WasReset) of
        true ->
            ok = put_env(App, Key, Last),
            barrel_p2p_log:report(warning, "a security setting keeps its value", #{
                key => Key,
                reason =>
                    case WasReset of
                        true -> <<"a release upgrade has reset the environment to a weaker or earlier value">>;
                        false -> <<"its key was removed from the environment">>
                    end,
                remedy => <<"put the value into the configuration that the node starts with; to change it, use application:set_env/3">>
            });
        false ->
            remember(Given, Row)
    end.

%% A secret that was set just before the upgrade has never been seen. An invalid value admits no peer.
refuse_if_secret_unknown() ->
    case {application:get_env(barrel_p2p, cluster_secret), lookup({barrel_p2p, cluster_secret})} of
        {undefined, [{_, undefined, _}]} ->
            ok = put_env(barrel_p2p, cluster_secret, {ok, removed_by_upgrade}),
            barrel_p2p_log:report(error, "a release upgrade has removed cluster_secret, so no new peer is admitted", #{
                remedy => <<"set it again with application:set_env/3, and put it into the configuration of the release">>
            });
        _ ->
            ok
    end.

given(App, Key) ->
    case application:get_env(App, Key) of
        {ok, nil} when App =:= barrel_p2p, Key =/= cluster_secret -> undefined;
        Given -> Given
    end.

put_env(App, Key, {ok, Value}) -> application:set_env(App, Key, Value, [{timeout, infinity}]);
put_env(App, Key, undefined) -> application:unset_env(App, Key, [{timeout, infinity}]).

set_marker() ->
    put_env(barrel_p2p, ?MARKER, {ok, true}).

was_reset() ->
    application:get_env(barrel_p2p, ?MARKER) =:= undefined.

%%%===================================================================
%%% Remembering and comparing
%%%===================================================================

settings() ->
    [{App, Key} || App <- [barrel_p2p, kernel], Key <- maps:keys(rules(App))].

rules(barrel_p2p) -> barrel_p2p_config:column(weaker);
rules(kernel) -> ?KERNEL_KEYS.

lookup(Setting) ->
    try
        ets:lookup(?TABLE, Setting)
    catch
        error:badarg -> []
    end.

%% Returns `Given'. An invalid value is not remembered. Nor is the removal of an explicit `undefined' as the secret, which
%% would look like that of a secret that was never seen.
remember(undefined, {{_, cluster_secret}, _, _}) ->
    undefined;
remember(Given, {Setting, Last, Earlier}) ->
    %% The first value is probably that of the files, which every upgrade brings back.
    Digests = lists:uniq(Earlier ++ [digest(value(Setting, Last))]),
    Kept = [hd(Digests) | lists:nthtail(max(1, length(Digests) - ?MAX_EARLIER), Digests)],
    try
        value(Setting, Given) =/= invalid andalso ets:insert(?TABLE, {Setting, Given, Kept})
    catch
        %% The supervisor has exited.
        error:badarg -> false
    end,
    Given.

is_lost(Given, {{App, Key} = Setting, Last, Earlier}, WasReset) ->
    case {value(Setting, Given), value(Setting, Last)} of
        {{ok, New} = Value, {ok, Old}} when New =/= Old ->
            IsOld = Value =:= value(Setting, undefined) orelse lists:member(digest(Value), Earlier),
            (Given =:= undefined orelse WasReset andalso IsOld) andalso is_weaker(maps:get(Key, rules(App)), New, Old);
        _ ->
            false
    end.

%% Replaced secrets are not kept.
digest(Value) ->
    erlang:md5(term_to_binary(Value)).

%% The value in one form for all its spellings.
value({kernel, inet_dist_listen_options}, {ok, Options}) -> {ok, barrel_p2p_listen_options:restrictions(Options)};
value({kernel, inet_dist_listen_options}, undefined) -> {ok, []};
value({kernel, inet_dist_use_interface}, undefined) -> {ok, any};
value({kernel, inet_dist_use_interface}, Given) -> Given;
value({barrel_p2p, Key}, Given) ->
    {Key, Type, Default, _} = lists:keyfind(Key, 1, barrel_p2p_config:schema()),
    case Given =:= undefined orelse barrel_p2p_config_types:check(Type, element(2, Given)) of
        true -> {ok, Default};
        {ok, _} = Checked -> Checked;
        {error, _} -> invalid
    end.

%% The two values differ. An earlier secret may have leaked, and another key directory has other pins.
-spec is_weaker(barrel_p2p_config:weaker() | removed, New :: term(), Old :: term()) -> boolean().
is_weaker({to, Value}, New, _Old) -> New =:= Value;
is_weaker({from, Value}, _New, Old) -> Old =:= Value;
is_weaker(other, _New, _Old) -> true;
is_weaker(replaced, _New, Old) -> Old =/= undefined;
is_weaker(added, New, Old) -> New -- Old =/= [];
is_weaker(removed, New, Old) -> Old -- New =/= [];
is_weaker(larger, New, Old) -> New > Old;
is_weaker(address, New, Old) -> Old =/= any andalso not lists:member(New, [{127, 0, 0, 1}, {0, 0, 0, 0, 0, 0, 0, 1}]).
