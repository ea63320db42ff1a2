%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Supervises the pool and the carts. The pool comes first, so that it stops after them.
-module(carts_sup).
-behaviour(supervisor).
-export([start_link/0, init/1]).

-spec start_link() -> supervisor:startlink_ret().
start_link() -> supervisor:start_link(?MODULE, []).

-spec init([]) -> {ok, {supervisor:sup_flags(), [supervisor:child_spec()]}}.
init([]) ->
    Host = os:getenv("PGHOST", "localhost"),
    Pool = postgres_pool:child_specs(#{
        host => Host,
        port => list_to_integer(os:getenv("PGPORT", "5432")),
        ssl => required,
        ssl_opts => [
            {verify, verify_peer},
            {cacertfile, os:getenv("PGSSLROOTCERT", "/etc/ssl/certs/ca-certificates.crt")},
            {server_name_indication, Host},
            {customize_hostname_check, [{match_fun, public_key:pkix_verify_hostname_match_fun(https)}]}
        ],
        database => "shop",
        username => "shop",
        password => fun() -> os:getenv("PGPASSWORD", "") end    % a fun keeps it out of reports
    }),
    Carts = barrel_p2p_entity:child_spec(#{
        name => carts, module => shopping_cart, store => {postgres_store, <<"carts">>}
    }),
    {ok, {#{}, Pool ++ [Carts]}}.
