%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Calls the function of a job, and converts its end to a result of limited size.
%%%
%%% A failure has the exception for error trackers, and texts for the listing of jobs. The texts leave out
%%% what an Elixir struct hides from `Inspect'. The `summary' is the error for the log.
-module(barrel_p2p_job_result).

%% API
-export([call/3, from_exit/1, from_timeout/1]).

-export_type([result/0, failure/0]).

-type exception() :: #{kind := error | exit | throw, error := term(), stacktrace := list()}.
-type failure() :: #{
    reason := binary(),
    remedy := binary(),
    stacktrace => binary(),
    summary := term(),
    exception := exception()
}.
-type cancellation() :: #{reason := binary(), summary := term()}.
-type result() ::
    ok | {cancel, cancellation()} | {snooze, Ms :: non_neg_integer()} | {failed, failure()}.

%% Terms of any size become text of about this length, before they reach a process of the library.
-define(MAX_CHARS, 1500).
%% An exception may contain the largest payload twice.
-define(MAX_EXCEPTION_BYTES, (128 bsl 10)).
-define(REMEDY, <<"remove the cause, or cancel the job">>).

%% @doc Runs a job in the caller. That includes the user's implementations of `Inspect'.
-spec call(Queue :: term(), {module(), atom()}, Arguments :: [term(), ...]) -> result().
call(Queue, Function, Arguments) ->
    try barrel_p2p_job_trace:run(Queue, Function, Arguments) of
        Returned -> from_return(Returned)
    catch
        Kind:Reason:Stacktrace ->
            Frames = lists:takewhile(fun is_of_job/1, Stacktrace),
            Text = format_as_elixir(format_banner, [Kind, Reason, Frames], {Kind, Reason}),
            Failure = describe(Text, Kind, Reason, normalize(Kind, Reason, Frames), Frames),
            {failed, Failure#{stacktrace => format_as_elixir(format_stacktrace, [Frames], Frames)}}
    end.

is_of_job(Frame) ->
    not lists:member(element(1, Frame), [barrel_p2p_job_trace, barrel_p2p_span]).

%% @doc Returns the result of a job that an exit signal has ended. Runs no user code.
-spec from_exit(Reason :: term()) -> result().
from_exit(Reason) ->
    {failed, describe(format({exit, barrel_p2p_redact:details(Reason)}), exit, Reason, Reason, [])}.

%% @doc Returns the result of a job that was killed at its timeout.
-spec from_timeout(Ms :: pos_integer()) -> result().
from_timeout(Ms) ->
    Reason = {timeout, Ms},
    Failure = describe(format(Reason), exit, barrel_p2p_redact:approve(Reason), Reason, []),
    {failed, Failure#{remedy := <<"shorten the job, or raise the option timeout of its worker">>}}.

from_return(ok) ->
    ok;
from_return({ok, _}) ->
    ok;
from_return({cancel, Reason}) ->
    {cancel, #{reason => inspect(Reason), summary => summarize(Reason)}};
from_return({snooze, Ms}) when is_integer(Ms), Ms >= 0, Ms < 1 bsl 62 ->
    {snooze, Ms};
from_return({error, Reason} = Error) ->
    {failed, describe(inspect(Error), error, Reason, normalize(error, Reason, []), [])};
from_return(Other) ->
    Reason = {bad_result, Other},
    Failure = describe(inspect(Reason), error, Reason, normalize(error, Reason, []), []),
    Remedy = <<
        "return ok or {ok, Value} when the job is done; otherwise {error, Reason}, "
        "{cancel, Reason} or {snooze, Milliseconds}"
    >>,
    {failed, Failure#{remedy := Remedy}}.

%% `Error' is the `Reason' as an exception of Elixir, whose fields the summary would lose.
describe(Text, Kind, Reason, Error, Frames) ->
    Exception = #{
        kind => Kind,
        error => limit_size(Error, Text),
        stacktrace => limit_size(Frames, lists:map(fun drop_arguments/1, Frames))
    },
    #{reason => Text, remedy => ?REMEDY, summary => summarize(Reason), exception => Exception}.

summarize(Reason) ->
    limit_size(barrel_p2p_redact:term(Reason), too_large).

limit_size(Term, Substitute) ->
    case erlang:external_size(Term) > ?MAX_EXCEPTION_BYTES of
        true -> Substitute;
        false -> Term
    end.

drop_arguments({Module, Function, Arguments, Location}) when length(Arguments) >= 0 ->
    {Module, Function, length(Arguments), Location};
drop_arguments(Frame) ->
    Frame.

normalize(Kind, Reason, Frames) ->
    case call_elixir('Elixir.Exception', normalize, [Kind, Reason, Frames]) of
        {ok, Exception} -> Exception;
        error -> Reason
    end.

%% The message of an exception could show hidden fields.
format_as_elixir(Function, Arguments, Term) ->
    IsPlain = barrel_p2p_redact:details(Arguments) =:= Arguments,
    case IsPlain andalso call_elixir('Elixir.Exception', Function, Arguments) of
        {ok, Text} ->
            join_lines(Text);
        _ ->
            inspect(Term)
    end.

%% A character has up to four bytes, so `shorten/1' removes one that the first cut has split.
join_lines(Text) ->
    Start = binary:part(Text, 0, min(byte_size(Text), 4 * 2 * ?MAX_CHARS)),
    Lines = binary:split(Start, [<<"\r\n">>, <<"\n">>], [global, trim_all]),
    shorten(lists:append(lists:join(" | ", [string:trim(barrel_p2p_text:line(Line)) || Line <- Lines]))).

inspect(Term) ->
    case barrel_p2p_redact:details(Term) of
        Term ->
            format(Term);
        Redacted ->
            %% With `safe', an implementation that raises would print all fields.
            case call_elixir('Elixir.Kernel', inspect, [Term, [{safe, false}]]) of
                {ok, Text} -> shorten(barrel_p2p_text:line(Text));
                error -> format(Redacted)
            end
    end.

call_elixir(Module, Function, Arguments) ->
    try
        elixir = barrel_p2p_text:node_syntax(),
        {ok, apply(Module, Function, Arguments)}
    catch
        _:_ -> error
    end.

format(Term) ->
    shorten(barrel_p2p_text:term(Term, ?MAX_CHARS)).

shorten(Chars) ->
    <<<<Char/utf8>> || Char <- lists:sublist(Chars, 2 * ?MAX_CHARS)>>.
