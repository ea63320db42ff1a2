%%% @doc The application and its supervisor.
-module(quickstart_app).
-behaviour(application).
-behaviour(supervisor).

-export([start/2, stop/1, init/1]).

%% @private
-spec start(application:start_type(), term()) -> {ok, pid()} | {error, term()}.
start(_Type, _Args) ->
    {ok, _} = barrel_p2p:new_map(greetings, #{persist => true}),
    supervisor:start_link(?MODULE, []).

%% @private
-spec stop(term()) -> ok.
stop(_State) ->
    ok.

%% @private
-spec init([]) -> {ok, {supervisor:sup_flags(), [supervisor:child_spec()]}}.
init([]) ->
    Groups = #{id => groups, start => {barrel_p2p_pg, start_link, []}},
    Greeter = #{id => greeter, start => {quickstart, start_link, []}},
    {ok, {#{strategy => one_for_one}, [Groups, Greeter]}}.
