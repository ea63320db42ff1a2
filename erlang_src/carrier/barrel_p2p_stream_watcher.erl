%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process that waits for the exit of a stream's owner, because a NIF gets no exit reason.
%%%
%%% After a normal exit the watcher closes the stream. The NIF monitors the watcher, and aborts a
%%% stream that is still open when the watcher exits. Streams also work without the application, so
%%% the watcher has no supervisor.
-module(barrel_p2p_stream_watcher).

%% API
-export([start/2]).
%% Internal
-export([init/3, handle_message/2]).

%% @doc Starts a watcher for `barrel_p2p_nif:stream_owner/4'. Returns when it monitors `Owner'.
-spec start(barrel_p2p_nif:pipe(), Owner :: pid()) -> {ok, pid()} | {error, system_limit}.
start(Stream, Owner) ->
    barrel_p2p_spawn:if_possible(fun() -> spawn_watcher(Stream, Owner) end).

spawn_watcher(Stream, Owner) ->
    Ref = make_ref(),
    %% With a high priority, the close precedes what others do about the exit, such as a halt.
    Watcher = spawn_opt(?MODULE, init, [{self(), Ref}, Stream, Owner], [{priority, high}]),
    Monitor = erlang:monitor(process, Watcher, [{tag, Ref}]),
    receive
        {Ref, watching} -> erlang:demonitor(Monitor, [flush]);
        {Ref, Monitor, process, Watcher, _} -> true
    end,
    Watcher.

-spec init({pid(), reference()}, barrel_p2p_nif:pipe(), Owner :: pid()) -> no_return().
init({Caller, Ref}, Stream, Owner) ->
    %% An application that stops kills the processes of its group leader.
    true = group_leader(whereis(init), self()),
    _ = erlang:monitor(process, Owner),
    Caller ! {Ref, watching},
    %% A hibernating process is small, and survives a purge of this module.
    erlang:hibernate(?MODULE, handle_message, [Stream, Owner]).

-spec handle_message(barrel_p2p_nif:pipe(), Owner :: pid()) -> ok.
handle_message(Stream, Owner) ->
    receive
        {'DOWN', _, process, Owner, normal} -> close_if_owned(Stream, Owner);
        %% A function that `erpc' or `rpc' has run exits with its result.
        {'DOWN', _, process, Owner, {Ref, return, _}} when is_reference(Ref) -> close_if_owned(Stream, Owner);
        %% That includes `shutdown', with which a supervisor interrupts the owner.
        {'DOWN', _, process, Owner, _Abnormal} -> ok;
        {barrel_p2p, Stream, released} -> ok;
        _Other -> erlang:hibernate(?MODULE, handle_message, [Stream, Owner])
    end.

%% An acceptor may exit before it has seen a stream. `fin' would then look like an empty answer.
close_if_owned(Stream, Owner) ->
    case barrel_p2p_nif:stream_info(Stream) of
        #{delivery := unused} -> ok;
        #{owner := Owner} -> barrel_p2p_nif:stream_close(Stream);
        #{} -> ok
    end.
