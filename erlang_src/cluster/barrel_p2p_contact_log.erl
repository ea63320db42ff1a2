%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Logs the contacts that were not joined. The functions run in the caller.
%%%
%%% In every cold start and deploy some contacts are not running, so that is a notice. It becomes a
%%% warning if it leaves this node alone for a minute. Any other failure is a warning at once.
-module(barrel_p2p_contact_log).

%% API
-export([report/4]).
%% Internal
-export([warn_if_alone/2]).

-type contact() :: node() | barrel_p2p_join:address().

-define(ALONE_MS, 60000).

%% @doc Logs one failure.
-spec report(contact(), Reason :: term(), What :: string(), Fields :: map()) -> ok.
report(Contact, Reason, What, Fields) ->
    case may_be_stopped(Reason) of
        true ->
            _ = timer:apply_after(?ALONE_MS, ?MODULE, warn_if_alone, [Contact, Fields]),
            barrel_p2p_log:report(notice, What, Fields);
        false ->
            barrel_p2p_log:report(warning, What, Fields)
    end.

%% @private
-spec warn_if_alone(contact(), Fields :: map()) -> ok.
warn_if_alone(Contact, Fields) ->
    case is_alone() andalso lists:keymember(Contact, 1, failures()) of
        true -> barrel_p2p_log:report(warning, "this node is alone, and reaches no contact", Fields);
        false -> ok
    end.

may_be_stopped({connect, {Kind, _}}) -> lists:member(Kind, [unreachable, econnrefused, no_route, tcp]);
may_be_stopped(Reason) -> lists:member(Reason, [no_address, no_acceptor, left, closed]).

is_alone() ->
    whereis(barrel_p2p_gossip) =/= undefined andalso
        barrel_p2p_lifecycle:left() =:= false andalso
        barrel_p2p_directory:members() =:= [].

failures() ->
    Unnamed = maps:get(failed, barrel_p2p_lifecycle:dns(), []),
    maps:to_list(barrel_p2p_lifecycle:failures()) ++ Unnamed.
