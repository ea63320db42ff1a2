%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The ETS table in which {@link barrel_p2p_endpoint} publishes its state.
%%%
%%% <ul>
%%% <li>`open': the {@type barrel_p2p_endpoint:open()} of the open endpoint.</li>
%%% <li>`wanted': `#{spec, port}' of the member endpoint to reopen after a failure.</li>
%%% <li>`acceptor': the process that receives incoming dist streams.</li>
%%% <li>`via_failure': see {@link barrel_p2p_dial:via_failure/0}.</li>
%%% <li>`{awaits_record, Node}': the process in {@link barrel_p2p_directory:await_change/3}.</li>
%%% </ul>
%%%
%%% `barrel_p2p_dist_sup' owns the table, so that `wanted' and `acceptor' survive a crash of the server. Persistent terms
%%% would be unsafe: on OTP 25 a handle read from one may be freed during a dirty NIF call that starts after the term was
%%% erased.
-module(barrel_p2p_endpoint_table).

%% API
-export([create/0, exists/0, lookup/1, name/1, insert/2, delete/1]).

-export_type([key/0]).

-type key() :: open | wanted | acceptor | via_failure | {awaits_record, node()}.

-define(TABLE, ?MODULE).

%% @doc Creates the table, owned by the calling process.
-spec create() -> ok.
create() ->
    ?TABLE = ets:new(?TABLE, [named_table, public, {read_concurrency, true}]),
    ok.

-spec exists() -> boolean().
exists() ->
    ets:whereis(?TABLE) =/= undefined.

%% @doc Returns the value of a key, or `undefined' if the key or the table does not exist.
-spec lookup(key()) -> term().
lookup(Key) ->
    try ets:lookup(?TABLE, Key) of
        [{Key, Value}] -> Value;
        [] -> undefined
    catch
        error:badarg -> undefined
    end.

%% @doc See {@link barrel_p2p_endpoint:name/1}.
-spec name(Default) -> node() | Default when Default :: node().
name(Default) ->
    case lookup(open) of
        #{node := Node} when Node =/= undefined -> Node;
        _ -> Default
    end.

-spec insert(key(), term()) -> ok.
insert(Key, Value) ->
    true = ets:insert(?TABLE, {Key, Value}),
    ok.

-spec delete(key()) -> ok.
delete(Key) ->
    true = ets:delete(?TABLE, Key),
    ok.
