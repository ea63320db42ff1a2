%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Services: processes that all nodes find by name.
%%%
%%% There are three parties. This process owns what belongs to this node: which names it has
%%% given to which processes, the monitors of these, and who wants to be told. The process
%%% `barrel_p2p_gossip' hands writes to Rust and shows in tables what becomes of them, its own
%%% writes and those of others alike and in one order. Readers look into the tables of {@link
%%% barrel_p2p_services} and ask nobody.
%%%
%%% <pre>
%%% caller ── register ─> registry ── write ─> store ──> Rust
%%%        &lt;── ok ──────          &lt;── ok ────  store &lt;── service_up, written
%%%                                              └─ table, then changed ─> registry ─> subscribers
%%% </pre>
%%%
%%% This process never waits for the store: writes are requests of which the answers come as
%%% messages, so a thousand of them share the way. A caller is answered when the tables show
%%% what it wrote.
%%%
%%% Rust may begin anew: the endpoint opened under another name, or its gossip failed. Then
%%% all that lives here is written again, and writes that were not answered are repeated.
%%%
%%% There is no monitor of processes of other nodes: their own node tells of their end.
-module(barrel_p2p_registry).
-behaviour(gen_server).

-include("barrel_p2p.hrl").

%% API
-export([
    register_service/3,
    update_service/2,
    unregister_service/1,
    lookup/1,
    lookup_local/1,
    list_services/0,
    whereis_service/2,
    whereis_name/1,
    subscribe/2,
    unsubscribe/1
]).
%% For barrel_p2p_drain
-export([withdraw/1, announce/0]).
%% For barrel_p2p_gossip and barrel_p2p_sup
-export([start_link/0, changed/1, anew/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-export_type([name/0, entry/0, event/0, filter/0, options/0]).

-type name() :: barrel_p2p_services:name().
-type entry() :: #service_entry{}.
-type event() :: barrel_p2p_services:change().
%% a pattern is that of a match specification, for the name
-type filter() :: all | {name, name()} | {match, ets:match_pattern() | term()}.
-type options() :: #{retries => non_neg_integer(), strategy => local_first | random | nearest}.

%% What is asked of the store.
-record(op, {
    id :: pos_integer(),
    name :: name(),
    act :: {put, pid(), map()} | {dead, Reason :: term()} | remove | withdraw,
    from :: gen_server:from() | none,
    %% to which gossip it was sent
    life = 0 :: non_neg_integer(),
    %% it was lost before
    again = false :: boolean()
}).

-record(state, {
    %% what this node has registered, with what is on its way
    own = #{} :: #{name() => pid()},
    pids = #{} :: #{pid() => {Monitor :: reference(), #{name() => []}}},
    %% why a process ended, until that is told
    reasons = #{} :: #{name() => term()},
    %% obituaries in the log, with the operation that wrote them
    dead = #{} :: #{name() => pos_integer()},
    last = 0 :: non_neg_integer(),
    %% how often the gossip has begun anew
    life = 0 :: non_neg_integer(),
    requests :: gen_server:request_id_collection(),
    %% the youngest operation of each name that was not answered
    latest = #{} :: #{name() => pos_integer()},
    %% operations beyond ?MAX_ASKED
    queue = queue:new() :: queue:queue(#op{}),
    %% operations that the store lost, youngest first
    lost = [] :: [#op{}],
    subscribers = #{} :: #{pid() => {Monitor :: reference(), [filter_test()]}},
    waiting = #{} :: #{name() => #{reference() => gen_server:from()}},
    %% this node drains: only readers on this node find what it has registered
    withdrawn :: boolean()
}).

-type filter_test() :: all | {name, name()} | {match, ets:match_pattern() | term(), ets:comp_match_spec()}.

%% Of key and value together. Rust takes a little more: a process and the name of its node.
-define(MAX_BYTES, 61440).
%% What the store is asked at once: the queue of the node thread takes 4096 and serves others too.
-define(MAX_ASKED, 1024).
%% So long one retry waits. A registration needs a few round trips to be everywhere.
-define(RETRY_MS, 500).
%% All retries together: a year. A timer does not take any number.
-define(MAX_WAIT_MS, 31536000000).
%% An obituary must be there when a node compares its picture with another (every 15 s).
-define(MOURNING_MS, 60000).
%% How often hidden entries are looked at again.
-define(HIDDEN_MS, 5000).
%% When the queue of the node thread is full: it takes thousands in that time.
-define(BUSY_MS, 10).
%% When there is no gossip: an endpoint that is opened again has one by then.
-define(LOST_MS, 5000).
%% Obituaries take places of services; of more deaths at once others hear that the name was taken back.
-define(MAX_DEAD, 8192).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Gives a process of this node a name. `full': this node has 65,536 services or
%% 32 MiB of them. `not_listening': the gossip could not be started, the log says why.
-spec register_service(name(), pid(), map()) -> ok | {error, already_registered | not_local | too_large | full | not_listening}.
register_service(_Name, Pid, _Meta) when node(Pid) =/= node() ->
    {error, not_local};
register_service(Name, Pid, Meta) when is_pid(Pid), is_map(Meta) ->
    call_if_small(Name, Meta, fun(Normal) -> {register, Normal, Pid, Meta} end).

%% @doc Changes the meta of a service of this node.
-spec update_service(name(), map()) -> ok | {error, not_found | too_large | full | not_listening}.
update_service(Name, Meta) when is_map(Meta) ->
    call_if_small(Name, Meta, fun(Normal) -> {update, Normal, Meta} end).

%% @doc Takes a name of this node back.
-spec unregister_service(name()) -> ok.
unregister_service(Name) ->
    gen_server:call(?MODULE, {unregister, barrel_p2p_key:normalize(Name)}, infinity).

%% @doc All entries with this name, that of this node first.
-spec lookup(name()) -> {ok, [entry()]} | {error, not_found}.
lookup(Name) ->
    case barrel_p2p_services:entries(Name) of
        [] ->
            {error, not_found};
        Entries ->
            {ok, [#service_entry{name = Name, pid = Pid, node = node(Pid), meta = Meta} || {Pid, Meta} <- Entries]}
    end.

%% @doc The process of this node.
-spec lookup_local(name()) -> {ok, pid()} | {error, not_found}.
lookup_local(Name) ->
    case barrel_p2p_services:pids(Name) of
        [Pid | _] when node(Pid) =:= node() -> {ok, Pid};
        _ -> {error, not_found}
    end.

-spec list_services() -> [name()].
list_services() ->
    barrel_p2p_services:names().

%% @doc One process with this name; of another node, also its node. Only retries wait:
%% each at most half a second, for a registration that is on its way.
-spec whereis_service(name(), options()) -> {ok, pid()} | {ok, node(), pid()} | {error, not_found}.
whereis_service(Name, Options) ->
    Wait = wait(maps:get(retries, Options, 0)),
    case barrel_p2p_services:pids(Name) of
        [] when Wait > 0 ->
            ok = gen_server:call(?MODULE, {await, barrel_p2p_key:normalize(Name), Wait}, infinity),
            whereis_service(Name, Options#{retries => 0});
        [] ->
            {error, not_found};
        Pids ->
            case choose(maps:get(strategy, Options, local_first), Pids) of
                Pid when node(Pid) =:= node() -> {ok, Pid};
                Pid -> {ok, node(Pid), Pid}
            end
    end.

wait(Retries) when is_integer(Retries), Retries >= 0 ->
    min(Retries * ?RETRY_MS, ?MAX_WAIT_MS).

%% @doc The same as `global' has it. A process of this node is asked whether it lives: a
%% supervisor that restarts one is often faster than the news of its end, and would find it
%% started already.
-spec whereis_name(name()) -> pid() | undefined.
whereis_name(Name) ->
    case living(barrel_p2p_services:pids(Name)) of
        [] -> undefined;
        Pids -> choose(local_first, Pids)
    end.

living([Pid | Others] = Pids) when node(Pid) =:= node() ->
    case is_process_alive(Pid) of
        true -> Pids;
        false -> Others
    end;
living(Pids) ->
    Pids.

%% @doc From now on this process is told. Each call adds to what it is told of.
-spec subscribe(pid(), filter()) -> ok.
subscribe(Pid, Filter) when is_pid(Pid) ->
    gen_server:call(?MODULE, {subscribe, Pid, compile(Filter)}).

%% @doc No message follows the answer, apart from those that are in the mailbox.
-spec unsubscribe(pid()) -> ok.
unsubscribe(Pid) ->
    gen_server:call(?MODULE, {unsubscribe, Pid}).

%% @private Other nodes find the services of this node no longer, nor those that it registers from now on. On this node
%% they are found as before. Answers when that is written, or after so many milliseconds.
-spec withdraw(timeout()) -> ok.
withdraw(Timeout) ->
    try
        gen_server:call(?MODULE, withdraw, Timeout)
    catch
        exit:{timeout, _} -> ok
    end.

%% @private Takes {@link withdraw/1} back.
-spec announce() -> ok.
announce() ->
    gen_server:call(?MODULE, announce, infinity).

%% @private The store has changed the tables.
-spec changed([event()]) -> ok.
changed([]) -> ok;
changed(Changes) -> gen_server:cast(?MODULE, {changed, Changes}).

%% @private Rust knows nothing of this node's services: it begins, or has begun anew.
-spec anew() -> ok.
anew() ->
    gen_server:cast(?MODULE, anew).

%% A very large name or meta is refused before it is encoded.
call_if_small(Name, Meta, Request) ->
    case
        barrel_p2p_term:is_larger({Name, Meta}, ?MAX_BYTES) orelse
            byte_size(barrel_p2p_key:encode(Name)) + byte_size(barrel_p2p_term:encode(Meta)) > ?MAX_BYTES
    of
        true -> {error, too_large};
        false -> gen_server:call(?MODULE, Request(barrel_p2p_key:normalize(Name)), infinity)
    end.

choose(_Strategy, [Pid]) ->
    Pid;
choose(random, Pids) ->
    lists:nth(rand:uniform(length(Pids)), Pids);
choose(_, [Pid | _]) when node(Pid) =:= node() ->
    Pid;
choose(local_first, Pids) ->
    choose(random, Pids);
choose(nearest, Pids) ->
    Rtts = maps:from_list([{Name, Rtt} || #{name := Name, rtt_us := Rtt} <- barrel_p2p_endpoint:links()]),
    %% atoms come after numbers: who has no link is farthest
    Ranked = [{maps:get(atom_to_binary(node(Pid), utf8), Rtts, unknown), Pid} || Pid <- Pids],
    element(2, lists:min(Ranked)).

compile({match, Pattern}) -> {match, Pattern, ets:match_spec_compile([{{Pattern}, [], [true]}])};
compile({name, Name}) -> {name, barrel_p2p_key:normalize(Name)};
compile(all) -> all.

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    %% what a predecessor had registered lives on
    Own = [{Name, Pid} || {Name, Pid, _} <- barrel_p2p_services:own()],
    State = #state{requests = gen_server:reqids_new(), withdrawn = barrel_p2p_drain:is_draining()},
    _ = erlang:send_after(?HIDDEN_MS, self(), look_at_hidden),
    {ok, lists:foldl(fun({Name, Pid}, S) -> own(Name, Pid, S) end, State, Own)}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}} | {noreply, #state{}}.
handle_call({register, Name, Pid, Meta}, From, #state{own = Own} = State) ->
    case Own of
        #{Name := Holder} ->
            case is_process_alive(Holder) of
                true ->
                    {reply, {error, already_registered}, State};
                false ->
                    %% its DOWN is on the way; whoever restarted it was faster
                    {noreply, register(Name, Pid, Meta, From, bury(Holder, noproc, State))}
            end;
        _ ->
            {noreply, register(Name, Pid, Meta, From, State)}
    end;
handle_call({update, Name, Meta}, From, #state{own = Own} = State) ->
    case Own of
        #{Name := Pid} -> {noreply, ask(Name, {put, Pid, Meta}, From, State)};
        _ -> {reply, {error, not_found}, State}
    end;
handle_call({unregister, Name}, From, #state{own = Own} = State) ->
    case is_map_key(Name, Own) of
        true -> {noreply, ask(Name, remove, From, disown(Name, State))};
        false -> {reply, ok, State}
    end;
handle_call(withdraw, From, #state{own = Own} = State) ->
    {noreply, ask_all([{Name, withdraw} || Name <- maps:keys(Own)], From, State#state{withdrawn = true})};
handle_call(announce, From, #state{own = Own} = State) ->
    Puts = [{Name, {put, Pid, Meta}} || {Name, Pid, Meta} <- barrel_p2p_services:own(), maps:find(Name, Own) =:= {ok, Pid}],
    {noreply, ask_all(Puts, From, State#state{withdrawn = false})};
handle_call({await, Name, Ms}, From, #state{waiting = Waiting} = State) ->
    case barrel_p2p_services:pids(Name) of
        [] ->
            look_at_hidden(),
            Timer = erlang:start_timer(Ms, self(), {late, Name}),
            Others = maps:get(Name, Waiting, #{}),
            {noreply, State#state{waiting = Waiting#{Name => Others#{Timer => From}}}};
        _ ->
            {reply, ok, State}
    end;
handle_call({subscribe, Pid, Filter}, _From, #state{subscribers = Subscribers} = State) ->
    {Monitor, Filters} =
        case Subscribers of
            #{Pid := Known} -> Known;
            _ -> {erlang:monitor(process, Pid), []}
        end,
    More =
        case is_there(Filter, Filters) of
            true -> Filters;
            false -> [Filter | Filters]
        end,
    {reply, ok, State#state{subscribers = Subscribers#{Pid => {Monitor, More}}}};
handle_call({unsubscribe, Pid}, _From, #state{subscribers = Subscribers} = State) ->
    case maps:take(Pid, Subscribers) of
        {{Monitor, _}, Rest} ->
            erlang:demonitor(Monitor, [flush]),
            {reply, ok, State#state{subscribers = Rest}};
        error ->
            {reply, ok, State}
    end;
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast({changed, Changes}, State) ->
    {noreply, lists:foldl(fun tell/2, State, Changes)};
handle_cast(anew, #state{life = Life} = State) ->
    {noreply, repeat(announce(State#state{dead = #{}, life = Life + 1}))};
handle_cast(_Message, State) ->
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info(Message, #state{requests = Requests} = State) ->
    case gen_server:check_response(Message, Requests, true) of
        {{reply, Reply}, Op, Rest} -> {noreply, send_waiting(answered(Reply, Op, State#state{requests = Rest}))};
        {{error, _}, Op, Rest} -> {noreply, send_waiting(answered({error, closed}, Op, State#state{requests = Rest}))};
        _ -> {noreply, happened(Message, State)}
    end.

happened({'DOWN', Monitor, process, Pid, Reason}, #state{pids = Pids, subscribers = Subscribers} = State) ->
    case {Pids, Subscribers} of
        {#{Pid := {Monitor, _}}, _} -> bury(Pid, Reason, State);
        {_, #{Pid := {Monitor, _}}} -> State#state{subscribers = maps:remove(Pid, Subscribers)};
        _ -> State
    end;
happened({timeout, Timer, {late, Name}}, #state{waiting = Waiting} = State) ->
    case Waiting of
        #{Name := #{Timer := From} = Here} ->
            gen_server:reply(From, ok),
            Rest = maps:remove(Timer, Here),
            State#state{
                waiting =
                    case map_size(Rest) of
                        0 -> maps:remove(Name, Waiting);
                        _ -> Waiting#{Name => Rest}
                    end
            };
        _ ->
            State
    end;
happened({forget_dead, Name, Id}, #state{dead = Dead, own = Own} = State) ->
    case Dead of
        #{Name := Id} when is_map_key(Name, Own) ->
            %% a successor is about to take its place, or is not taken
            forget_later(Name, Id),
            State;
        #{Name := Id} -> ask(Name, remove, none, State#state{dead = maps:remove(Name, Dead)});
        _ -> State
    end;
happened(repeat, State) ->
    repeat(State);
happened(look_at_hidden, State) ->
    look_at_hidden(),
    _ = erlang:send_after(?HIDDEN_MS, self(), look_at_hidden),
    State;
happened(_Message, State) ->
    State.

look_at_hidden() ->
    #{hidden := Hidden} = barrel_p2p_services:stats(),
    _ = Hidden > 0 andalso barrel_p2p_gossip:retry_services(),
    ok.

%%%===================================================================
%%% What this node has registered
%%%===================================================================

register(Name, Pid, Meta, From, State) ->
    ask(Name, {put, Pid, Meta}, From, own(Name, Pid, State)).

own(Name, Pid, #state{own = Own, pids = Pids} = State) ->
    {Monitor, Names} =
        case Pids of
            #{Pid := Known} -> Known;
            _ -> {erlang:monitor(process, Pid), #{}}
        end,
    State#state{own = Own#{Name => Pid}, pids = Pids#{Pid => {Monitor, Names#{Name => []}}}}.

disown(Name, #state{own = Own, pids = Pids} = State) ->
    {Pid, Rest} = maps:take(Name, Own),
    #{Pid := {Monitor, Names}} = Pids,
    Left = maps:remove(Name, Names),
    case map_size(Left) of
        0 ->
            erlang:demonitor(Monitor, [flush]),
            State#state{own = Rest, pids = maps:remove(Pid, Pids)};
        _ ->
            State#state{own = Rest, pids = Pids#{Pid => {Monitor, Left}}}
    end.

%% A process has ended: its names say so for a while.
bury(Pid, Reason, #state{pids = Pids} = State) ->
    #{Pid := {_, Names}} = Pids,
    Bury = fun(Name, S) ->
        #state{reasons = Reasons, dead = Dead} = Disowned = disown(Name, S),
        case map_size(Dead) + map_size(Reasons) < ?MAX_DEAD of
            true -> ask(Name, {dead, Reason}, none, Disowned#state{reasons = Reasons#{Name => Reason}});
            false -> ask(Name, remove, none, Disowned)
        end
    end,
    lists:foldl(Bury, State, maps:keys(Names)).

%%%===================================================================
%%% Writing
%%%===================================================================

ask(Name, Act, From, #state{last = Last, latest = Latest} = State) ->
    Id = Last + 1,
    Op = #op{id = Id, name = Name, act = Act, from = From},
    send(Op, State#state{last = Id, latest = Latest#{Name => Id}}).

%% The last of them answers the caller.
ask_all([], From, State) ->
    gen_server:reply(From, ok),
    State;
ask_all([{Name, Act}], From, State) ->
    ask(Name, Act, From, State);
ask_all([{Name, Act} | Acts], From, State) ->
    ask_all(Acts, From, ask(Name, Act, none, State)).

send(Op, #state{queue = Queue} = State) ->
    send_waiting(State#state{queue = queue:in(Op, Queue)}).

%% In their order: two writes to one name must not change places.
send_waiting(#state{requests = Requests, queue = Queue, life = Life} = State) ->
    case gen_server:reqids_size(Requests) < ?MAX_ASKED andalso queue:out(Queue) of
        {{value, Op}, Rest} ->
            More = barrel_p2p_gossip:request_write(write(Op, State), Op#op{life = Life}, Requests),
            send_waiting(State#state{requests = More, queue = Rest});
        _ ->
            State
    end.

%% While services are withdrawn the gossip has none of this node, and only its own table shows them.
write(#op{act = {put, Pid, Meta}, name = Name} = Op, #state{withdrawn = true}) ->
    Remove = write(Op#op{act = remove}),
    fun(Handle, Id) ->
        ok = changed(barrel_p2p_services:show_own(Name, Pid, Meta)),
        Remove(Handle, Id)
    end;
write(#op{act = {dead, _}} = Op, #state{withdrawn = true}) ->
    write(Op#op{act = remove});
write(#op{act = withdraw} = Op, _State) ->
    write(Op#op{act = remove});
write(Op, _State) ->
    write(Op).

write(#op{act = remove, name = Name}) ->
    Key = barrel_p2p_key:encode(Name),
    fun(Handle, Id) -> barrel_p2p_nif:gossip_unregister(Handle, Id, Key) end;
write(#op{name = Name} = Op) ->
    {Key, Value} = {barrel_p2p_key:encode(Name), value(Op)},
    fun(Handle, Id) -> barrel_p2p_nif:gossip_register(Handle, Id, Key, Value) end.

value(#op{act = {put, Pid, Meta}}) -> barrel_p2p_services:entry(Pid, Meta);
value(#op{act = {dead, Reason}}) -> barrel_p2p_services:obituary(Reason).

%% Busy is for a moment. What the gossip lost waits until the store says that it begins anew;
%% when there is none then either, nobody can take it.
answered({error, busy}, Op, #state{lost = Lost} = State) ->
    _ = Lost =:= [] andalso erlang:send_after(?BUSY_MS, self(), repeat),
    State#state{lost = [Op | Lost]};
%% The end of a store may be heard of after the beginning of its successor.
answered({error, closed}, #op{life = Before} = Op, #state{life = Life} = State) when Before < Life ->
    repeat(Op, State);
answered({error, closed}, Op, #state{lost = Lost} = State) ->
    State#state{lost = [Op#op{again = true} | Lost]};
answered({error, not_listening}, #op{again = false} = Op, #state{lost = Lost} = State) ->
    _ = erlang:send_after(?LOST_MS, self(), repeat),
    State#state{lost = [Op#op{again = true} | Lost]};
answered(Result, #op{id = Id, name = Name} = Op, #state{latest = Latest} = State) ->
    Known =
        case Latest of
            #{Name := Id} -> State#state{latest = maps:remove(Name, Latest)};
            _ -> State
        end,
    Done = done(Result, Op, Known),
    reply(Op, Result),
    Done.

done(_Result, #op{act = withdraw}, State) ->
    State;
%% A registration that Rust has no room for was none.
done({error, _}, #op{act = {put, Pid, _}, name = Name, from = {_, _}}, #state{own = Own} = State) ->
    IsShown = [] =/= [Known || Known <- barrel_p2p_services:pids(Name), Known =:= Pid],
    case Own of
        #{Name := Pid} when not IsShown -> disown(Name, State);
        _ -> State
    end;
done(ok, #op{act = {dead, _}, id = Id, name = Name}, #state{dead = Dead, own = Own, withdrawn = false} = State) when
    not is_map_key(Name, Own)
->
    forget_later(Name, Id),
    State#state{dead = Dead#{Name => Id}};
done(ok, #op{act = {put, _, _}, name = Name}, #state{dead = Dead} = State) ->
    State#state{dead = maps:remove(Name, Dead)};
done(_Result, #op{act = {put, _, _}}, State) ->
    State;
%% A gossip that began anew did not have it, and tells nothing.
done(_Result, #op{act = Act, name = Name}, #state{own = Own} = State) ->
    Change =
        case Act of
            remove -> {service_unregistered, Name, node()};
            {dead, _} -> {service_down, Name, node(), died}
        end,
    _ = is_map_key(Name, Own) orelse lookup_local(Name) =:= {error, not_found} orelse barrel_p2p_gossip:forget_service(Change),
    State.

forget_later(Name, Id) ->
    _ = erlang:send_after(?MOURNING_MS, self(), {forget_dead, Name, Id}),
    ok.

reply(#op{from = none}, _Result) -> ok;
%% Without a gossip nobody has it.
reply(#op{act = Act, from = From}, _Result) when Act =:= remove; Act =:= withdraw -> gen_server:reply(From, ok);
reply(#op{from = From}, Result) -> gen_server:reply(From, Result).

%% What lives here is written again; what is on its way comes by itself.
announce(#state{own = Own, latest = Latest} = State) ->
    Again = [{Name, Pid, Meta} || {Name, Pid, Meta} <- barrel_p2p_services:own(), not is_map_key(Name, Latest)],
    Write = fun
        ({Name, Pid, Meta}, S) when map_get(Name, Own) =:= Pid -> ask(Name, {put, Pid, Meta}, none, S);
        (_, S) -> S
    end,
    lists:foldl(Write, State, Again).

%% Writes that came to nothing.
repeat(#state{lost = Lost} = State) ->
    lists:foldl(fun repeat/2, State#state{lost = []}, lists:reverse(Lost)).

%% One that a younger one has overtaken has been done and undone, as far as anybody can tell.
repeat(#op{id = Id, name = Name} = Op, #state{latest = Latest} = State) ->
    case Latest of
        #{Name := Id} ->
            send(Op, State);
        _ ->
            reply(Op, ok),
            State
    end.

%%%===================================================================
%%% Telling
%%%===================================================================

tell(Change, State) ->
    {Told, #state{subscribers = Subscribers} = Next} = with_reason(Change, State),
    Name = element(2, Told),
    _ = [
        Pid ! {barrel_p2p_service_event, Told}
     || {Pid, {_, Filters}} <- maps:to_list(Subscribers), lists:any(fun(Filter) -> fits(Filter, Name) end, Filters)
    ],
    wake(Told, Next).

%% Why a process of this node has ended is known exactly.
with_reason({service_down, Name, Node, Reason}, #state{reasons = Reasons} = State) when Node =:= node() ->
    case maps:take(Name, Reasons) of
        {Exact, Rest} -> {{service_down, Name, Node, Exact}, State#state{reasons = Rest}};
        error -> {{service_down, Name, Node, Reason}, State}
    end;
with_reason(Change, State) ->
    {Change, State}.

%% Two compiled patterns are never equal.
is_there({match, Pattern, _Spec}, Filters) -> lists:member(Pattern, [Known || {match, Known, _} <- Filters]);
is_there(Filter, Filters) -> lists:member(Filter, Filters).

fits(all, _Name) -> true;
fits({name, Wanted}, Name) -> Wanted =:= Name;
fits({match, _Pattern, Spec}, Name) -> ets:match_spec_run([{Name}], Spec) =/= [].

wake({service_registered, Name, _Node}, #state{waiting = Waiting} = State) when is_map_key(Name, Waiting) ->
    {Here, Rest} = maps:take(Name, Waiting),
    Wake = fun(Timer, From) ->
        _ = erlang:cancel_timer(Timer),
        gen_server:reply(From, ok)
    end,
    ok = maps:foreach(Wake, Here),
    State#state{waiting = Rest};
wake(_Change, State) ->
    State.
