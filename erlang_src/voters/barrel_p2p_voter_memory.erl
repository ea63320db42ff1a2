%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc What a node remembers of the members that it no longer reaches. Pure.
%%%
%%% The runs that it has <em>seen</em> are in memory, and decide whether a missing voter may be given up.
%%% The <em>awaited</em> nodes are on its disk, and hold up a cold start.
-module(barrel_p2p_voter_memory).

%% API
-export([update_seen/3, no_awaited/0, update_awaited/3, keep_present/2]).

-export_type([seen/0, awaited/0]).

-type value() :: barrel_p2p_voter_value:value().
-type view() :: barrel_p2p_voter_member:view().
-type voter() :: barrel_p2p_voter_value:voter().
%% The last run on each disk.
-type seen() :: #{
    barrel_p2p_voter_value:disk() => #{
        name := barrel_p2p_voter_value:name(),
        incarnation := non_neg_integer(),
        departure := barrel_p2p_voter_member:departure(),
        release := this | previous
    }
}.
-type awaited() :: #{
    %% nodes that have departed, and whose last writes may be only on their disks
    uncopied := [voter()],
    %% nodes that may have gone on without this disk, so that it needs one of them
    successors := [voter()]
}.

%% @doc Notes the reachable members. A run is forgotten when it is neither a voter nor a member.
-spec update_seen(value() | none, view(), seen()) -> seen().
update_seen(none, _View, _Seen) ->
    #{};
update_seen(Value, #{members := Members, listed := Listed}, Seen) ->
    Voters = maps:from_list(barrel_p2p_voter_value:voters(Value)),
    Names = sets:from_list(Listed, [{version, 2}]),
    IsKept = fun(Disk, #{name := Name}) ->
        is_map_key(Disk, Voters) orelse sets:is_element(Name, Names)
    end,
    maps:fold(fun note_run/3, maps:filter(IsKept, Seen), Members).

%% A run that has just been killed can still be in the view, beside its successor under another name.
note_run(Name, #{disk := Disk, incarnation := Incarnation} = Member, Seen) ->
    case Seen of
        #{Disk := #{name := Other, incarnation := Later}} when Other =/= Name, Later > Incarnation ->
            Seen;
        #{} ->
            Run = maps:with([incarnation, departure, release], Member),
            Seen#{Disk => Run#{name => Name}}
    end.

%% @doc Returns the record of a disk that waits for no other.
-spec no_awaited() -> awaited().
no_awaited() ->
    #{uncopied => [], successors => []}.

%% @doc Notes the departures. The record of a node that starts stays as it is.
-spec update_awaited(value() | none, view(), awaited()) -> awaited().
update_awaited(none, _View, _Awaited) ->
    no_awaited();
update_awaited(Value, View, #{uncopied := Uncopied, successors := Successors} = Awaited) ->
    Own = barrel_p2p_voter_member:own(View),
    case barrel_p2p_voter_member:has_data(Own) of
        true ->
            #{
                uncopied => update_uncopied(Own, View, Uncopied),
                successors => update_successors(Own, Value, View, Successors)
            };
        false ->
            Awaited
    end.

%% @doc Gives up the nodes without which a cold start has begun.
-spec keep_present(view(), awaited()) -> awaited().
keep_present(View, #{successors := Successors}) ->
    #{uncopied => [], successors => Successors -- select_absent(Successors, View)}.

%% A node that has left the directory has made its last copy to the nodes that stay, or never will.
update_uncopied(#{departure := Departure}, #{listed := Listed} = View, Before) ->
    Departing = select_others(fun(#{is_uncopied := IsUncopied}) -> IsUncopied end, View),
    IsKept = fun({_Disk, Name}) -> Departure =/= none orelse lists:member(Name, Listed) end,
    Working = select_others(fun barrel_p2p_voter_member:has_data/1, View),
    Copied = select_others(fun is_copied/1, View),
    Open = Before -- barrel_p2p_voter_value:select(Working ++ Copied, Before),
    lists:ukeysort(1, Departing ++ lists:filter(IsKept, Open)).

is_copied(#{departure := Departure, is_uncopied := IsUncopied}) ->
    Departure =/= none andalso not IsUncopied.

%% A disk that takes no writes can end as the only voter. The last good disks then have the data.
update_successors(#{is_current := false}, _Value, View, Before) ->
    IsGood = fun(Member) ->
        map_get(is_current, Member) andalso barrel_p2p_voter_member:has_data(Member)
    end,
    case select_others(IsGood, View) of
        [] -> Before;
        Good -> Good
    end;
update_successors(#{departure := none}, _Value, _View, _Before) ->
    [];
%% If a kill interrupts the retirement, the nodes that stay finish it by force.
update_successors(#{departure := Own}, Value, View, Before) ->
    Stays = fun(#{departure := Departure} = Member) ->
        barrel_p2p_voter_member:outlasts(Departure, Own) andalso
            barrel_p2p_voter_member:has_data(Member)
    end,
    case {select_others(Stays, View), barrel_p2p_voter_member:has_quorum(Value, View)} of
        {[], false} -> select_absent(Before, View);
        {Staying, _HasQuorum} -> Staying
    end.

select_others(Predicate, #{name := Own} = View) ->
    [
        {Disk, Name}
     || {Name, #{disk := Disk} = Member} <- barrel_p2p_voter_member:list_matching(View),
        Name =/= Own,
        Predicate(Member)
    ].

select_absent(Voters, View) ->
    Voters -- barrel_p2p_voter_value:select(barrel_p2p_voter_member:present(View), Voters).
