%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The internal entries in which the nodes announce their disks and phases. Runs in
%%% {@link barrel_p2p_voter_server}.
-module(barrel_p2p_voter_announcements).

%% API
-export([subscribe/0, apply_update/2, others/1, publish/2]).

-export_type([announcements/0]).

-record(announcements, {
    subscription :: barrel_p2p_entries:subscription(),
    others = #{} :: #{node() => map()},
    own :: map() | undefined
}).

-opaque announcements() :: #announcements{}.

%% @doc Subscribes the caller, and reads the current entries.
-spec subscribe() -> announcements().
subscribe() ->
    Space = barrel_p2p_entries:space(voters, <<>>),
    {ok, Subscription, _Monitor} = barrel_p2p_entries:subscribe(Space, []),
    %% the snapshot was sent before the reply
    receive
        {barrel_p2p_entries, Snapshot} ->
            apply_update(Snapshot, #announcements{subscription = Subscription})
    end.

%% @doc Applies and acknowledges an update.
-spec apply_update(barrel_p2p_entries:update(), announcements()) -> announcements().
apply_update(Update, #announcements{subscription = Subscription, others = Before} = Announcements) ->
    Events = barrel_p2p_entries:to_events(Update, fun() -> [{Node, 0} || Node <- maps:keys(Before)] end),
    ok = barrel_p2p_entries:ack(Subscription),
    Announcements#announcements{others = lists:foldl(fun apply_event/2, Before, Events)}.

apply_event({put, Node, 0, Bytes}, Others) ->
    case decode(Bytes) of
        {ok, Announcement} -> Others#{Node => Announcement};
        error -> maps:remove(Node, Others)
    end;
apply_event({remove, Node, 0}, Others) ->
    maps:remove(Node, Others);
apply_event(_Other, Others) ->
    Others.

decode(Bytes) ->
    %% loaded first, so that the atoms of an entry do not count as new ones
    ok = code:ensure_modules_loaded([barrel_p2p_voter_wire, barrel_p2p_voter_value]),
    case barrel_p2p_term:decode(Bytes) of
        {ok, Entry} -> barrel_p2p_voter_wire:decode_member(Entry);
        {error, _} -> error
    end.

%% @doc Returns the valid announcements of the other nodes.
-spec others(announcements()) -> #{node() => map()}.
others(#announcements{others = Others}) ->
    Others.

%% @doc Announces the node of this view, if its entry has changed.
-spec publish(barrel_p2p_voter_member:view(), announcements()) -> announcements().
publish(View, #announcements{subscription = Subscription, own = Before} = Announcements) ->
    case barrel_p2p_voter_wire:encode_own(View) of
        Before ->
            Announcements;
        Entry ->
            ok = barrel_p2p_entries:set(Subscription, [{0, Entry}]),
            Announcements#announcements{own = Entry}
    end.
