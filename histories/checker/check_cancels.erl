%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc When the cancellation of a job or a reminder must be confirmed. It needs the answer of each member
%%% that may still run. One may be <em>absent</em> if the job is found, because the quorum of its queue
%%% then keeps that member from beginning it.
-module(check_cancels).

%% API
-export([must_confirm/3]).

-include("check.hrl").

%% @doc Whether the members that a cancellation needs can answer it, up to a time.
-spec must_confirm(#request{}, Until :: integer(), check_history:history()) -> boolean().
must_confirm(#request{action = Action, host = Host, began = Began} = Cancel, Until, History) ->
    case list_absent(Host, Began, Until, History) of
        [] ->
            true;
        [_One] ->
            Action =:= cancel_job andalso
                check_duty:is_owed(voters, Host, Began, Until, History) andalso
                not has_released(Began, Until, History) andalso
                must_find_job(Cancel, Until, History);
        _Several ->
            false
    end.

%% Returns the VMs that run apart from a host, and those that have ended without evidence for it.
list_absent(Host, From, To, #history{lives = Lives} = History) ->
    Own = check_timeline:life_at(Host, From + 1, Lives),
    IsApart = fun(#life{host = Other, from = Start, to = Exit}) ->
        Start =< To andalso Exit >= From andalso
            check_phases:separations(Host, Other, max(Start, From), min(Exit, To), History) =/= []
    end,
    Missing = [
        check_timeline:life_at(Other, Exit, Lives)
     || #fault{hosts = [Other], from = Exit} <- find_missing(From, To, History)
    ],
    Silent = [Life || Life <- Missing, not check_absences:has_evidence({Life#life.to, Life}, [Own], History)],
    lists:usort(lists:filter(IsApart, Lives) ++ Silent).

%% The members learn of the return of a node only when its new VM has met them.
find_missing(From, To, #history{lives = Lives} = History) ->
    Booting = [
        check_timeline:find([missing], [Host], Start - 1, Start, History)
     || #life{host = Host, from = Start, met = Met, to = Exit} <- Lives, Start =< From, From < min(Met, Exit)
    ],
    lists:append([check_timeline:find([missing], From, To, History) | Booting]).

%% The previous release does not tell other nodes the quorum of its worker.
has_released(From, To, #history{lives = Lives}) ->
    [Life || #life{version = released} = Life <- Lives, Life#life.from =< To, Life#life.to >= From] =/= [].

must_find_job(#request{id = Id, subject = Key, host = Host, began = Began}, Until, History) ->
    #history{requests = Requests} = History,
    #request{subject = #{delay := DelayMs}} = Add = lists:keyfind(Key, #request.id, Requests),
    Cancels = [R#request.id || #request{action = cancel_job, subject = Of} = R <- Requests, Of =:= Key],
    Cancels =:= [Id] andalso Until < Add#request.began + DelayMs andalso
        check_spread:has_arrived(check_spread:to_write(Add, 1), Host, Began, History).
