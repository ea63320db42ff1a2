%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Why each path of a dial has failed, for `ping' and `doctor'. Runs in the caller.
-module(barrel_p2p_path_failures).

%% API
-export([since/2, format/1, to_map/1]).

%% @doc Returns the failures of the latest dial to `Node' if it has failed since `Start', a
%% monotonic time in milliseconds.
-spec since(node(), Start :: integer()) -> [barrel_p2p_nif:path_failure()].
since(Node, Start) ->
    #{unreached := Dials} = barrel_p2p_endpoint:path_report(),
    Elapsed = erlang:monotonic_time(millisecond) - Start,
    [
        Failure
     || #{name := Name, age_ms := Age, failures := Failures} <- Dials,
        Name =:= atom_to_binary(Node),
        Age =< Elapsed,
        Failure <- Failures
    ].

%% @doc Returns one line that names each path with its reason.
-spec format([barrel_p2p_nif:path_failure()]) -> unicode:chardata().
format(Failures) ->
    lists:join(", ", [[format_path(Path), " (", explain(Reason), ")"] || {Path, Reason} <- Failures]).

%% @doc Returns a failure in the form for JSON.
-spec to_map(barrel_p2p_nif:path_failure()) -> #{atom() => atom() | binary()}.
to_map({{relay, Name}, Reason}) ->
    #{path => relay, relay => Name, reason => Reason};
to_map({{Path, Address}, Reason}) ->
    #{path => Path, address => barrel_p2p_host:format_address(Address), reason => Reason}.

format_path({direct, Address}) -> ["UDP ", barrel_p2p_host:format_address(Address)];
format_path({tcp, Address}) -> ["TCP ", barrel_p2p_host:format_address(Address)];
format_path({relay, Name}) -> ["relay ", Name].

explain(no_answer) -> "no answer";
explain(closed_port) -> "the port is closed";
explain(no_route) -> "no route";
explain(refused) -> "the handshake failed";
explain(relay_unreachable) -> "no usable link to the relay";
explain(relay_refused) -> "it does not reach the node or does not relay";
explain(lossy) -> "too many losses".
