%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Samples the stacks of a node with Linux's `perf', and classifies them. It runs in the
%%% controlling node.
%%%
%%% A stack is *serial* if it belongs to the I/O thread, or has a function that runs under the
%%% router's lock. It is *receiving* if it belongs to the native library and has no function that
%%% sends, or with which the VM delivers a message. The kernel's time counts for the function that
%%% has called it.
-module(barrel_p2p_bench_profile).

%% API
-export([unavailable/0, record/1, count/3]).
%% Internal, exported for tests
-export([count_stacks/2]).

-export_type([counts/0]).

-type counts() :: #{all | serial | receiving | receiving_serial => non_neg_integer()}.

%% The rate is prime, so that it does not follow a timer. The library has no frame pointers.
-define(RECORD, [
    "record", "--quiet", "--no-buildid", "--no-buildid-cache", "--no-bpf-event",
    "--event", "cpu-clock", "--freq", "997", "--call-graph", "dwarf,16384", "--mmap-pages", "32M"
]).
-define(LOCKED, [<<"::Router::">>, <<"::Router>::">>, <<"quinn_proto::endpoint::Endpoint::">>]).
-define(MANGLED_ROUTE, <<"6Router5route">>).
-define(SENDING, [<<"::Sender::send">>, <<"::poll_transmit">>, <<"driver::outputv">>, <<"sendmsg">>]).
%% The VM decodes a message inside this call of the driver.
-define(DELIVERING, [<<" driver_output">>, <<" erts_net_message">>]).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns the reason if this machine cannot record a profile.
-spec unavailable() -> false | {true, string()}.
unavailable() ->
    try record(fun() -> ok end) of
        _ -> false
    catch
        error:_ -> {true, "it needs perf, and the right to profile the kernel"}
    end.

%% @doc Profiles the machine while `Fun' runs. The next profile replaces the file.
%% `perf' cannot reliably attach to a node: it fails if a thread of the node ends at that moment.
-spec record(fun(() -> Result)) -> {Result, file:filename()}.
record(Fun) ->
    File = os:getenv("BARREL_P2P_PROFILE", "perf.data"),
    %% perf records for as long as this command runs.
    Args = ?RECORD ++ ["--output", File, "--all-cpus", "--", "sh", "-c", "echo on; read -r line"],
    Options = [{args, Args}, {line, 80}, exit_status],
    Port = open_port({spawn_executable, test_os:executable("perf")}, Options),
    {data, {eol, "on"}} = await(Port),
    Result = Fun(),
    true = port_command(Port, "\n"),
    {exit_status, 0} = await(Port),
    {Result, File}.

%% @doc Counts the stacks of one OS process in a profile. Raises if the library has no symbol for
%% `Router::route', because the serial time would be too low then.
-spec count(Profile :: file:filename(), OsPid :: string(), Library :: file:filename()) -> counts().
count(Profile, OsPid, Library) ->
    Format = ["--no-inline", "--fields", "comm,ip,sym,dso"],
    Script = ["perf", "script", "--input", Profile, "--pid", OsPid | Format],
    Text = unicode:characters_to_binary(test_os:command(Script)),
    {ok, Code} = file:read_file(Library),
    case has(Code, [?MANGLED_ROUTE]) of
        true -> count_stacks(Text, Library);
        false -> error({no_symbol_of_the_router_in, Library})
    end.

%% @private A stack is a paragraph: the name of its thread, and a line for each function.
-spec count_stacks(binary(), Library :: file:filename()) -> counts().
count_stacks(Text, Library) ->
    Name = unicode:characters_to_binary(["/", filename:basename(Library), ")"]),
    Stacks = binary:split(Text, <<"\n\n">>, [global, trim_all]),
    Excluded = ?SENDING ++ ?DELIVERING,
    Receiving = [Stack || Stack <- Stacks, is_library(Stack, Name), not has(Stack, Excluded)],
    #{
        all => length(Stacks),
        serial => length(lists:filter(fun is_serial/1, Stacks)),
        receiving => length(Receiving),
        receiving_serial => length(lists:filter(fun is_serial/1, Receiving))
    }.

%%%===================================================================
%%% Internal
%%%===================================================================

await(Port) ->
    receive
        {Port, Event} -> Event
    end.

is_library(<<"barrel ", _/binary>>, _Name) -> true;
is_library(Stack, Name) -> has(Stack, [Name]).

is_serial(<<"barrel io", _/binary>>) -> true;
is_serial(Stack) -> has(Stack, ?LOCKED).

has(Text, Parts) ->
    binary:match(Text, Parts) =/= nomatch.
