%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Announces the registrations of this node and their ends, with {@link barrel_p2p_announcer}.
%%% Runs in `barrel_p2p_registry'. {@link barrel_p2p_service_announced} has the receiver's rules.
%%%
%%% A name is <em>recent</em> while other nodes may hold its announcement as unconfirmed. The end of
%%% a recent name is announced also in a burst, because gossip omits a name that came and went. Its
%%% next registration has a higher stamp, also if that one is not announced.
-module(barrel_p2p_service_announcer).

%% API
-export([new/0, stamp/3, announce_registration/4, announce_end/3]).

-export_type([announcer/0, plan/0]).

-type name() :: barrel_p2p_services:name().
-type stamp() :: barrel_p2p_services:stamp().
-type plan() :: announce | omit.

-record(announcer, {
    announcer :: barrel_p2p_announcer:announcer(),
    %% Two generations of recent names. Each lasts at least until an announcement expires, and
    %% grows only by the announced ones.
    recent = #{} :: #{name() => {stamp(), plan()}},
    older = #{} :: #{name() => {stamp(), plan()}},
    %% when `recent' began, in monotonic milliseconds
    since :: integer()
}).

-opaque announcer() :: #announcer{}.

%% An announcement costs about as much as three names in a batch of gossip. So these add less than
%% a tenth to a burst of 10,000 names.
-define(IN_ROW, 250).

%% @doc Returns the state without recent names.
-spec new() -> announcer().
new() ->
    Announcer = barrel_p2p_announcer:new(barrel_p2p_service_inbox, ?IN_ROW),
    #announcer{announcer = Announcer, since = barrel_p2p_time:now_ms()}.

%% @doc Decides whether a new registration is announced, and returns the metadata to publish.
-spec stamp(name(), via | map(), announcer()) -> {plan(), Meta :: map(), announcer()}.
stamp(Name, Meta, #announcer{announcer = Announcer} = State) ->
    {Plan, Reserved} = barrel_p2p_announcer:reserve(barrel_p2p_time:now_ms(), 1, Announcer),
    Counted = State#announcer{announcer = Reserved},
    case {Plan, find_recent(Name, State)} of
        {omit, error} when Meta =:= via ->
            {omit, mark(via, next_stamp(Name, via, 0)), Counted};
        {omit, error} ->
            {omit, Meta, Counted};
        {_, Found} ->
            Stamp = next_stamp(Name, Meta, last_stamp(Found)),
            {Plan, mark(Meta, Stamp), add_recent(Name, Stamp, Plan, Counted)}
    end.

last_stamp({ok, {Stamp, _Plan}}) -> Stamp;
last_stamp(error) -> 0.

next_stamp(Name, via, Last) ->
    Now = max(barrel_p2p_clock:now(microsecond), Last + 1),
    barrel_p2p_conflict_rule:registration_time(Now, known_holders(Name));
next_stamp(_Name, _Meta, Last) ->
    max(barrel_p2p_clock:now(microsecond), Last + 1).

%% Most new names have no row, and this test is cheaper than a miss.
known_holders(Name) ->
    case barrel_p2p_services:has_row(Name) of
        true -> barrel_p2p_services:holders(Name);
        false -> []
    end.

mark(via, Stamp) -> barrel_p2p_services:mark_via(#{}, Stamp);
mark(Meta, Stamp) -> barrel_p2p_services:mark_service(Meta, Stamp).

%% @doc Announces a registration that the registry has accepted.
-spec announce_registration(Key :: binary(), pid(), Meta :: map(), announcer()) -> ok.
announce_registration(Key, Pid, Meta, #announcer{announcer = Announcer}) ->
    barrel_p2p_announcer:send([{registered, Key, barrel_p2p_services:entry(Pid, Meta)}], Announcer).

%% @doc Announces the end of a local registration. Call it before its row is deleted.
-spec announce_end(name(), unregistered | {exited, Reason :: term()}, announcer()) -> announcer().
announce_end(Name, How, #announcer{announcer = Announcer} = State) ->
    {Plan, Reserved} = barrel_p2p_announcer:reserve(barrel_p2p_time:now_ms(), 1, Announcer),
    case {Plan, find_recent(Name, State)} of
        {announce, _} -> send_end(Name, How, Announcer);
        {omit, {ok, {_Stamp, announce}}} -> send_end(Name, How, Announcer);
        {omit, _} -> ok
    end,
    State#announcer{announcer = Reserved}.

send_end(Name, How, Announcer) ->
    case barrel_p2p_services:find_stamp(Name, node()) of
        {ok, Stamp} ->
            Change = {ended, barrel_p2p_canonical:encode(Name), Stamp, encode_end(How)},
            barrel_p2p_announcer:send([Change], Announcer);
        error ->
            ok
    end.

encode_end(unregistered) -> unregistered;
encode_end({exited, Reason}) -> {exited, barrel_p2p_services:exit_note(Reason)}.

find_recent(Name, #announcer{recent = Recent, older = Older}) ->
    case maps:find(Name, Recent) of
        error -> maps:find(Name, Older);
        Found -> Found
    end.

add_recent(Name, Stamp, omit, #announcer{recent = Recent, older = Older} = State) ->
    case is_map_key(Name, Recent) of
        true -> State#announcer{recent = Recent#{Name := {Stamp, omit}}};
        false -> State#announcer{older = Older#{Name := {Stamp, omit}}}
    end;
add_recent(Name, Stamp, announce, State) ->
    #announcer{recent = Recent} = Rotated = rotate(barrel_p2p_time:now_ms(), State),
    Rotated#announcer{recent = Recent#{Name => {Stamp, announce}}}.

rotate(Now, #announcer{recent = Recent, since = Since} = State) ->
    case barrel_p2p_announcer:is_expired(Now, Since) of
        true -> State#announcer{recent = #{}, older = Recent, since = Now};
        false -> State
    end.
