%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc All logging of this library.
%%%
%%% Erlang modules call {@link report/3}, which runs in the caller and works in early boot. Rust queues its entries, and
%%% this server reads them. Both become `logger' reports, in the domains `[barrel_p2p]' and `[barrel_p2p, native]'.
%%% If the server restarts, only entries that overflow Rust's queue are lost. The library installs no handler,
%%% and one primary filter, {@link barrel_p2p_crash_filter}.
%%%
%%% Without a module level, an entry must pass both `notice' and the primary level of `logger'. The key `log_level' and
%%% {@link set_level/1} set a module level, which replaces both.
%%%
%%% OTP's default handler drops all domains but its own. If it has OTP's filters, a filter `barrel_p2p' is added that
%%% passes this domain. Filters that the user configured are left alone.
%%%
%%% In early boot only OTP's simple handler exists, which prints raw terms and is replaced later. Entries are then logged
%%% as text without a domain, which both handlers print well. Errors in early boot go directly to the terminal, because
%%% the VM usually halts before the handler prints anything.
-module(barrel_p2p_log).
-behaviour(gen_server).

%% API
-export([start_link/0, set_level/1, report/2, report/3, report/4, report_later/3, report_unexpected/2]).
-export([format_report/1]).
%% gen_server
-export([init/1, handle_continue/2, handle_call/3, handle_cast/2, handle_info/2]).

-export_type([level/0]).

-type level() :: none | error | warning | notice | info | debug.

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Sets the least severe level that Erlang and Rust log. Takes effect immediately.
-spec set_level(level()) -> ok | {error, bad_level | {native, term()}}.
set_level(Level) ->
    case lists:member(Level, [none, error, warning, notice, info, debug]) of
        true ->
            ok = logger:set_module_level(modules(), Level),
            set_native_level(Level);
        false ->
            {error, bad_level}
    end.

%% @doc A report without fields.
-spec report(logger:level(), binary() | string()) -> ok.
report(Level, What) ->
    report(Level, What, #{}).

%% @doc Logs what happened, with fields. The field `remedy' says what the operator should do. Keys and names
%% pass {@link barrel_p2p_redact:fields/1}. The caller redacts any other term of the application.
-spec report(logger:level(), binary() | string(), map()) -> ok.
report(Level, What, Fields) ->
    report(Level, What, Fields, #{}).

%% @doc Like {@link report/3}, with metadata for handlers, which is not part of the text.
-spec report(logger:level(), binary() | string(), map(), logger:metadata()) -> ok.
report(Level, What, Fields, Metadata) ->
    Shown = barrel_p2p_redact:fields(Fields),
    log(Level, Shown#{what => unicode:characters_to_binary(What)}, Metadata#{domain => [barrel_p2p]}).

%% @doc Like {@link report/3}, for a caller that must not run the handlers. A new process runs them,
%% or this server if the VM is at its process limit.
-spec report_later(logger:level(), binary() | string(), map()) -> ok.
report_later(Level, What, Fields) ->
    case barrel_p2p_spawn:if_possible(fun() -> spawn(?MODULE, report, [Level, What, Fields]) end) of
        {ok, _Pid} -> ok;
        {error, system_limit} -> gen_server:cast(?MODULE, {report, Level, What, Fields})
    end.

%% @doc Logs a message that a server drops. A timer, a monitor or a reply that has come late is no fault.
-spec report_unexpected(module(), Message :: term()) -> ok.
report_unexpected(Server, Message) ->
    case is_late(Message) of
        true ->
            ok;
        false ->
            report(warning, "a server has dropped a message that it does not expect", #{
                server => Server,
                message => barrel_p2p_redact:term(Message),
                remedy => <<"none, unless your code has sent it; then correct its receiver">>
            })
    end.

is_late({timeout, Timer, _Event}) -> is_reference(Timer);
is_late({_Tag, Monitor, Kind, _Object, _Reason}) when Kind =:= process; Kind =:= port -> is_reference(Monitor);
is_late({'EXIT', _From, _Reason}) -> true;
is_late({[alias | Alias], _Reply}) -> is_reference(Alias);
is_late({Request, _Reply}) -> is_reference(Request);
is_late(_Message) -> false.

%% @private One line for a report, the remedy last. Texts may come from other nodes, so control characters are escaped.
-spec format_report(map()) -> {io:format(), [term()]}.
format_report(#{what := What} = Report) ->
    Fields = maps:to_list(maps:without([what, target, fields, remedy], Report)),
    Native = lists:sort(maps:to_list(maps:get(fields, Report, #{}))),
    Target = [{target, T} || #{target := T} <- [Report]],
    Remedy = [{remedy, R} || #{remedy := R} <- [Report]],
    All = Target ++ lists:sort(Fields) ++ Native ++ Remedy,
    {"barrel_p2p: ~ts~ts", [barrel_p2p_text:line(What), [[", ", barrel_p2p_text:line(text(K)), ": ", value(V)] || {K, V} <- All]]}.

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, detached, {continue, attach}}.
init([]) ->
    %% the carrier also runs without the application
    ok = barrel_p2p_crash_filter:install(),
    {ok, detached, {continue, attach}}.

-spec handle_continue(attach, detached) -> {noreply, attached | detached}.
handle_continue(attach, detached) ->
    %% A load failure is reported by the code that needs the library.
    case barrel_p2p_native:ensure_loaded() of
        ok ->
            ok = barrel_p2p_nif:log_attach(self()),
            Level = barrel_p2p_config:get(log_level),
            _ =
                case barrel_p2p_config:configured(log_level) of
                    true -> set_level(Level);
                    false -> set_native_level(Level)
                end,
            self() ! next_batch,
            {noreply, attached};
        {error, _} ->
            {noreply, detached}
    end.

-spec handle_call(term(), gen_server:from(), State) -> {reply, {error, unknown_call}, State}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), State) -> {noreply, State}.
handle_cast({report, Level, What, Fields}, State) ->
    ok = report(Level, What, Fields),
    {noreply, State};
handle_cast(Message, State) ->
    ok = report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), State) -> {noreply, State}.
handle_info({barrel_p2p, log, ready}, State) ->
    forward_batch(),
    {noreply, State};
handle_info(next_batch, State) ->
    forward_batch(),
    {noreply, State};
handle_info(Message, State) ->
    ok = report_unexpected(?MODULE, Message),
    {noreply, State}.

%%%===================================================================
%%% Internal
%%%===================================================================

%% One batch per message, so that a flood of entries does not starve other messages.
forward_batch() ->
    case barrel_p2p_nif:log_drain() of
        [] ->
            ok;
        Entries ->
            lists:foreach(fun log_native/1, Entries),
            self() ! next_batch,
            ok
    end.

%% The Rust module is named only for the entries of dependencies, whose texts do not explain themselves.
log_native({NativeLevel, Target, Message, Fields}) ->
    Level = adjust_level(NativeLevel),
    Report = #{what => Message, fields => maps:from_list(lists:delete({<<"suppressed">>, 0}, Fields))},
    case Target of
        <<"barrel_", _/binary>> -> log(Level, Report, #{domain => [barrel_p2p, native]});
        _ -> log(Level, Report#{target => Target}, #{domain => [barrel_p2p, native]})
    end.

%% Rust's notices record admitted peers. A client logs to its standard output, where they would
%% become part of the result of `bin/my_app pid' or `rpc'.
adjust_level(notice) ->
    case barrel_p2p_endpoint_table:lookup(open) of
        #{mode := client} -> info;
        _ -> notice
    end;
adjust_level(Level) ->
    Level.

log(Level, Report, Metadata) ->
    case prepare_handler() of
        simple ->
            {Format, Args} = format_report(Report),
            log_early(Level, unicode:characters_to_list(io_lib:format(Format, Args)));
        final ->
            emit(Level, Report, Metadata#{report_cb => fun ?MODULE:format_report/1})
    end.

log_early(error, Text) ->
    true = erlang:display_string(Text ++ "\n"),
    ok;
log_early(Level, Text) ->
    emit(Level, Text, #{}).

%% A location would be this function for all entries, so it is given only when logger needs it to find the module level.
%% The levels are read each time, because Elixir sets its own after the boot.
emit(Level, Entry, Metadata) ->
    case {logger:get_module_level(?MODULE), logger:compare_levels(Level, notice)} of
        {[], lt} -> ok;
        {[], _} -> logger:log(Level, Entry, Metadata#{application => barrel_p2p});
        {[_], _} -> logger:log(Level, Entry, Metadata#{application => barrel_p2p, mfa => {?MODULE, report, 3}})
    end.

prepare_handler() ->
    case {logger:get_handler_config(default), logger:get_handler_config(simple)} of
        {{ok, #{filter_default := stop, filters := Filters}}, _} ->
            case lists:keymember(no_domain, 1, Filters) andalso not lists:keymember(barrel_p2p, 1, Filters) of
                true -> add_domain_filter();
                false -> final
            end;
        {{error, _}, {ok, _}} ->
            simple;
        {_, _} ->
            final
    end.

%% If two processes race, the second gets an error because the filter exists.
add_domain_filter() ->
    Filter = {fun logger_filters:domain/2, {log, sub, [barrel_p2p]}},
    _ = logger:add_handler_filter(default, barrel_p2p, Filter),
    final.

set_native_level(Level) ->
    case barrel_p2p_native:ensure_loaded() of
        ok -> barrel_p2p_nif:log_level(Level);
        {error, Reason} -> {error, {native, Reason}}
    end.

%% Falls back to the loaded modules if the library runs from a directory without an application file.
modules() ->
    case application:get_key(barrel_p2p, modules) of
        {ok, [_ | _] = Modules} -> Modules;
        _ -> [M || {M, _} <- code:all_loaded(), is_ours(atom_to_list(M))]
    end.

is_ours("barrel_p2p" ++ _) -> true;
is_ours(_) -> false.

text(Key) when is_atom(Key) -> atom_to_binary(Key, utf8);
text(Key) when is_binary(Key) -> Key;
text(Key) -> io_lib:format("~tp", [Key]).

value(Value) when is_binary(Value) ->
    case unicode:characters_to_list(Value) of
        Text when is_list(Text) -> barrel_p2p_text:line(Text);
        _ -> io_lib:format("~tP", [Value, 20])
    end;
%% A Rust error is not truncated, because its text names the file, cause and remedy.
value({Code, Text}) when is_atom(Code), is_binary(Text) ->
    [atom_to_binary(Code), ": ", value(Text)];
value(Value) ->
    barrel_p2p_text:line(io_lib:format("~0tP", [Value, 30])).
