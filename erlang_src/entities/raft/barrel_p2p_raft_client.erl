%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Has a command applied by a Raft group, through changes of its leader. Runs in the caller, and
%%% leaves no message behind.
%%%
%%% A slow command is not sent to the same leader again, which would add to an overload.
-module(barrel_p2p_raft_client).

%% API
-export([request/2, request/3, deadline/0]).

-type command() ::
    barrel_p2p_raft_machine:command()
    | {read, [barrel_p2p_raft_query:read(), ...]}
    | {list, barrel_p2p_raft_listing:request()}
    | {write, [barrel_p2p_raft_machine:command(), ...]}.

-record(request, {
    name :: barrel_p2p_raft:name(),
    command :: command(),
    deadline :: barrel_p2p_time:deadline(),
    %% the error to return at the deadline
    reason = timeout :: barrel_p2p_raft:reason()
}).

%% Covers an election, and ends before the default `start_timeout' of entities.
-define(REQUEST_MS, 8000).
%% Covers servers that start together, and ends before a call's usual timeout of 5 s.
-define(FOUNDING_MS, 2000).
%% A command without a reply has the leader confirmed this often.
-define(CONFIRM_MS, 300).

%% @doc Returns the reply of the machine, or a list of them for a batch. After an error each command may
%% have taken effect.
-spec request(barrel_p2p_raft:name(), command()) ->
    {ok, Reply :: term()} | {error, barrel_p2p_raft:reason()}.
request(Name, Command) ->
    request(Name, Command, deadline()).

%% @doc Returns the deadline of a request that begins now.
-spec deadline() -> barrel_p2p_time:deadline().
deadline() ->
    barrel_p2p_time:deadline(?REQUEST_MS).

%% @doc Like {@link request/2}, for a request that has begun earlier.
-spec request(barrel_p2p_raft:name(), command(), barrel_p2p_time:deadline()) ->
    {ok, Reply :: term()} | {error, barrel_p2p_raft:reason()}.
request(Name, Command, Deadline) ->
    Request = #request{name = Name, command = Command, deadline = Deadline},
    case barrel_p2p_raft_local:route(Name) of
        undefined -> find_leader(Request);
        Route -> send(Route, Request)
    end.

find_leader(Request) ->
    case locate(Request) of
        {ok, Route} -> send(Route, Request);
        {wait, Reason} -> find_leader(Request#request{reason = Reason});
        {error, _} = Error -> Error
    end.

send(Route, #request{deadline = Deadline} = Request) ->
    Alias = alias(),
    Timeout = barrel_p2p_time:time_left(Deadline),
    Sender = barrel_p2p_spawn:unlinked(fun() -> Alias ! {Alias, call_leader(Route, Request, Timeout)} end),
    Outcome = await_reply(Alias, Route, ?CONFIRM_MS, Request#request{reason = timeout}),
    true = exit(Sender, kill),
    true = unalias(Alias),
    continue(flush(Alias, Outcome), Route).

call_leader(Route, #request{name = Name, command = {read, Reads}}, Timeout) ->
    barrel_p2p_raft_query:send(Name, Route, Reads, Timeout);
call_leader(Route, #request{name = Name, command = {list, Listing}}, Timeout) ->
    barrel_p2p_raft_listing:send(Name, Route, Listing, Timeout);
call_leader(Route, #request{command = {write, Commands}}, Timeout) ->
    barrel_p2p_raft_pipeline:send(Route, Commands, Timeout);
call_leader({Leader, Term}, #request{command = Command}, Timeout) ->
    barrel_p2p_raft_ra:command(Leader, Term, Command, Timeout).

await_reply(Alias, Route, ConfirmMs, Request) ->
    receive
        {Alias, {ok, _} = Result} ->
            {done, Result};
        {Alias, {error, _}} ->
            {failed, Request};
        {Alias, {located, {ok, Route}}} ->
            await_reply(Alias, Route, ?CONFIRM_MS, Request);
        {Alias, {located, {ok, Next}}} ->
            {moved, Next, Request};
        {Alias, {located, {wait, Reason}}} ->
            await_reply(Alias, Route, ?CONFIRM_MS, Request#request{reason = Reason});
        {Alias, {located, {error, _} = Error}} ->
            {done, Error}
    after ConfirmMs ->
        %% the reply may arrive during the survey, which ends by the deadline
        _ = barrel_p2p_spawn:unlinked(fun() -> Alias ! {Alias, {located, locate(Request)}} end),
        await_reply(Alias, Route, infinity, Request)
    end.

flush(Alias, Outcome) ->
    receive
        {Alias, {ok, _LateReply} = Result} -> flush(Alias, {done, Result});
        {Alias, _} -> flush(Alias, Outcome)
    after 0 -> Outcome
    end.

continue({done, Result}, _Route) ->
    Result;
continue({moved, Next, Request}, _Route) ->
    send(Next, Request);
continue({failed, #request{name = Name} = Request}, Route) ->
    ok = barrel_p2p_raft_local:remove_route(Name, Route),
    find_leader(Request).

locate(#request{name = Name, deadline = Deadline, reason = Last}) ->
    case barrel_p2p_raft_locator:locate(Name, barrel_p2p_time:time_left(Deadline)) of
        {ok, Route} ->
            {ok, Route};
        {error, Reason, OutageMs} ->
            case may_end_soon(Reason, OutageMs) of
                true -> {wait, Reason};
                false -> {error, Reason}
            end;
        timeout ->
            {error, Last}
    end.

%% In a long outage the callers get the cause at once, and their requests do not queue.
may_end_soon(no_leader, _OutageMs) -> true;
may_end_soon({not_founded, Missing}, _OutageMs) when Missing =:= []; Missing =:= [node()] -> true;
may_end_soon({not_founded, _}, OutageMs) -> OutageMs < ?FOUNDING_MS;
may_end_soon({no_majority, _}, OutageMs) -> OutageMs < ?REQUEST_MS;
may_end_soon({not_voting, _}, OutageMs) -> OutageMs < ?REQUEST_MS;
may_end_soon(_NeedsAnOperator, _OutageMs) -> false.
