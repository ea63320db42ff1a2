%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Sends facts to the driver, which adds the VM and the time of the world. Also a handler of `logger'.
-module(shop_journal).

%% API
-export([load/0, record/1, record_exit/1, answer/2, request/2]).
%% Callbacks
-export([log/2]).

-define(MAX_LOG_CHARS, 2000).

-spec load() -> ok.
load() ->
    Dir = filename:dirname(code:which(?MODULE)),
    ok = erlang:load_nif(filename:join(Dir, "journal_nif"), 0).

-spec record(Fact :: term()) -> ok.
record(_Fact) ->
    erlang:nif_error(not_loaded).

%% @doc Records a fact when the caller exits, also if it is killed. Returns the process that waits for that.
-spec record_exit(Fact :: term()) -> pid().
record_exit(Fact) ->
    Caller = self(),
    spawn(fun() ->
        process_flag(priority, max),
        true = group_leader(whereis(init), self()),
        Monitor = monitor(process, Caller),
        receive
            {'DOWN', Monitor, process, Caller, _} -> record(Fact)
        end
    end).

%% @doc Answers a call of the driver, and stops the world so that the driver can continue.
-spec answer(Call :: pos_integer(), Result :: term()) -> ok.
answer(_Call, _Result) ->
    erlang:nif_error(not_loaded).

%% @doc Records a request, runs it with its new id, and records its result or exit.
-spec request(Request :: tuple(), fun((shop:id()) -> term())) -> {shop:id(), Result :: term()}.
request(Request, Run) ->
    Id = shop:new_id(),
    record({request, Id, Request}),
    Result =
        try
            Run(Id)
        catch
            exit:{Reason, _Location} -> {error, Reason}
        end,
    record({reply, Id, Result}),
    {Id, Result}.

-spec log(logger:log_event(), logger:handler_config()) -> ok.
log(#{level := Level} = Event, _Config) ->
    Format = #{single_line => true, chars_limit => ?MAX_LOG_CHARS, template => [msg]},
    record({log, Level, unicode:characters_to_binary(logger_formatter:format(Event, Format))}).
