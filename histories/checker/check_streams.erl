%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A stream that ends with `fin' has brought its whole file. An upload succeeds between two ready
%%% nodes that reach each other, unless one of them drains.
-module(check_streams).

%% Rule
-export([verdicts/1, probes/0]).

-include("check.hrl").

-import(check_history, [verdict/4]).

-spec probes() -> [check_history:kind()].
probes() ->
    [{streams, damaged_file}, {streams, upload_fails}].

-spec verdicts(check_history:history()) -> check_history:verdicts().
verdicts(#history{entries = Entries, requests = Requests, lives = Lives} = History) ->
    [
        [
            verdict({streams, damaged_file}, File =:= whole, Ms, #{host => Host})
         || {Ms, Host, {file_ended, File}} <- Entries
        ],
        [
            judge_upload(Upload, Peer, History)
         || #request{action = upload, subject = Name} = Upload <- Requests,
            #life{from = From, to = To} = Peer <- Lives,
            Peer#life.name =:= Name,
            From < Upload#request.began,
            To > Upload#request.began
        ]
    ].

judge_upload(#request{host = Host, began = Began, ended = Ended} = Upload, #life{host = On} = Peer, History) ->
    Own = check_timeline:life_at(Host, Began, History#history.lives),
    Departures = check_timeline:departures(Own) ++ check_timeline:departures(Peer),
    Drains = lists:any(fun({From, To}) -> From =< Ended andalso To >= Began end, Departures),
    case not Drains andalso check_spread:is_linked(Host, On, Began, Ended, History) of
        true ->
            verdict(
                {streams, upload_fails},
                check_history:is_acknowledged(Upload),
                Began,
                check_history:describe(Upload)
            );
        false ->
            []
    end.
