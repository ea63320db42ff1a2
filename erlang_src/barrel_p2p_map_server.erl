%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc One map: the writer of its table, its subscribers, its validator.
%%%
%%% It opens the map in the gossip, and again whenever that begins anew. Then it has all that
%%% is shown told to it once (`map_show'), in the one order of all events; what its table
%%% has beyond that is removed. So the table is complete after any restart, and readers see
%%% no gap. Only a gossip that began anew may know less than the table, where nobody else keeps
%%% the map: then it has the rest from here (`map_recall').
%%%
%%% Writes of callers wait until `map_ready': a node that starts again must first hear what it
%%% wrote before. Then they go down through `barrel_p2p_gossip', whose answer comes behind
%%% the events of what the write has changed; so the caller is answered after the table has
%%% it.
%%%
%%% A map with `persist' is also kept while its file cannot be read: with what other nodes have, and with what is written
%%% here. `map_unread' says so; `map_read' follows when the entries of the file are there too.
%%%
%%% No monitor on the store: it answers each request, or its death does.
%%%
%%% Who may call: `barrel_p2p_map', `barrel_p2p_map_sup'; `barrel_p2p_gossip' sends
%%% `{told, Event}' and `{gossip_started, Seen}'.
-module(barrel_p2p_map_server).
-behaviour(gen_server).

%% API
-export([start_link/1, await_open/1, request_open/1, close/1]).
%% gen_server
-export([init/1, handle_continue/2, handle_call/3, handle_cast/2, handle_info/2]).

-type args() :: #{
    name := barrel_p2p_map:name(),
    id := non_neg_integer(),
    table := ets:table(),
    options := barrel_p2p_map:options()
}.

%% What does not change.
-record(map, {
    name :: barrel_p2p_map:name(),
    id :: non_neg_integer(),
    table :: ets:table(),
    options :: barrel_p2p_map:options()
}).

-record(state, {
    map :: #map{},
    %% grows with every gossip; what answers an earlier one is not listened to
    epoch = 0 :: non_neg_integer(),
    opened = waiting :: waiting | ok | {error, term()},
    ready = false :: boolean(),
    %% the map was opened without what the disk has of it
    unread = false :: boolean(),
    %% the table has had all that the disk has of the map; always so without `persist'
    read :: boolean(),
    %% who waits for `opened', and writes that wait for `ready', the latest first; callers
    %% wait, so there are no more than callers
    openers = [] :: [gen_server:from()],
    held = [] :: [{gen_server:from(), write()}],
    requests :: gen_server:request_id_collection(),
    %% values that are being written here, already validated
    own = #{} :: #{Key :: binary() => Value :: binary()},
    %% entries under other bytes than those of `barrel_p2p_key', and entries that wait for atoms
    keys = barrel_p2p_map_keys:new() :: barrel_p2p_map_keys:keys(),
    hidden :: barrel_p2p_map_hidden:hidden(),
    %% the gossip was asked to sort entries, see `barrel_p2p_map_keys'
    sorting = false :: boolean(),
    %% what was told since the telling began, and whether that has come to its end; `sorting' while keys are undecided
    seen = none :: none | #{barrel_p2p_map:key() => []},
    told = false :: boolean() | sorting,
    %% what the table has beyond that may still come: since this epoch; or will not, and is recalled
    unconfirmed = none :: none | non_neg_integer() | recalled,
    %% this node was apart from all others for longer than removals are remembered
    apart = false :: boolean(),
    %% writes that are done, but may have been missed here: answered when the table is complete
    missed = [] :: [{gen_server:from(), write()}],
    %% it is being given up: nothing opens it again
    closing = false :: boolean(),
    %% why it could not be opened, as the log has it
    reported :: undefined | term(),
    subscribers = #{} :: #{pid() => reference()}
}).

-type write() :: {put, Key :: binary(), Value :: binary()} | {remove, Key :: binary()}.

%% A map that the disk does not keep is kept in memory.
-define(is_kept(Reason), (element(1, Reason) =:= disk)).

%% The gossip has more to do than it takes on: a part of the telling is asked for again.
-define(AGAIN_MS, 100).
%% Undecided keys that the gossip is asked about at once: few entries more, less than a millisecond of its thread.
-define(SORTED, 500).
%% A node that has no endpoint gets none at once.
-define(RETRY_MS, 10000).
%% So long a gossip that began anew may take to hear what only others still know.
-define(UNCONFIRMED_MS, 30000).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link(args()) -> {ok, pid()} | {error, term()}.
start_link(Args) ->
    gen_server:start_link(?MODULE, Args, []).

%% @doc Waits until the map is open and its table has the entries of its file, or until one of both is impossible.
-spec await_open(pid()) -> ok | {error, term()}.
await_open(Pid) ->
    call(Pid, await_open).

%% @doc The same as a request for `gen_server:receive_response/2'.
-spec request_open(pid()) -> gen_server:request_id().
request_open(Pid) ->
    gen_server:send_request(Pid, await_open).

%% @doc Gives the map up, in the gossip and on the disk. The process is of no use afterwards.
-spec close(pid()) -> ok | {error, barrel_p2p_map:error()}.
close(Pid) ->
    call(Pid, close).

call(Pid, Request) ->
    try
        gen_server:call(Pid, Request, infinity)
    catch
        exit:{_Reason, {gen_server, call, _}} -> {error, no_such_map}
    end.

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init(args()) -> {ok, #state{}, {continue, open}}.
init(#{name := Name, id := Id, table := Table, options := Options}) ->
    ok = barrel_p2p_map_sup:set_pid(Name, Id, self()),
    Known = barrel_p2p_map_sup:subscribers(Name),
    {ok, Table, File} = barrel_p2p_map_sup:find_table(Name),
    State = #state{
        map = #map{name = Name, id = Id, table = Table, options = Options},
        read = File =:= read,
        requests = gen_server:reqids_new(),
        hidden = barrel_p2p_map_hidden:new(Name),
        subscribers = maps:from_list([{Pid, erlang:monitor(process, Pid)} || Pid <- Known])
    },
    {ok, State, {continue, open}}.

-spec handle_continue(open, #state{}) -> {noreply, #state{}}.
handle_continue(open, State) ->
    {noreply, open(State)}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}} | {noreply, #state{}}.
handle_call(await_open, From, #state{openers = Openers} = State) ->
    {noreply, answer_openers(State#state{openers = [From | Openers]})};
handle_call(close, From, #state{map = #map{id = Map}} = State) ->
    Close = fun(Node, Id) -> barrel_p2p_nif:map_close(Node, Id, Map) end,
    {noreply, request(Close, {close, From}, State#state{closing = true})};
handle_call({subscribe, Pid}, _From, #state{map = #map{name = Name}, subscribers = Subscribers} = State) ->
    case Subscribers of
        #{Pid := _} ->
            {reply, ok, State};
        _ ->
            ok = barrel_p2p_map_sup:add_subscriber(Name, Pid),
            {reply, ok, State#state{subscribers = Subscribers#{Pid => erlang:monitor(process, Pid)}}}
    end;
handle_call({unsubscribe, Pid}, _From, State) ->
    {reply, ok, unsubscribe(Pid, State)};
handle_call(Write, From, State) when element(1, Write) =:= put; element(1, Write) =:= remove ->
    {noreply, write(Write, From, State)};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(_Message, State) ->
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({told, Event}, State) ->
    {noreply, sort_undecided(told(Event, State))};
handle_info({gossip_started, Seen}, #state{map = #map{options = #{tombstone_ttl_ms := Ttl}}} = State) ->
    Opened = #state{epoch = Epoch} = open(answer_missed({error, not_listening}, State)),
    _ = erlang:send_after(?UNCONFIRMED_MS, self(), {confirmed, Epoch}),
    Apart = is_integer(Seen) andalso erlang:monotonic_time(millisecond) - Seen >= Ttl,
    %% what it missed then is still to be found out
    Still = State#state.unconfirmed =/= none andalso State#state.apart,
    {noreply, Opened#state{unconfirmed = Epoch, apart = Apart orelse Still}};
handle_info({confirmed, Epoch}, #state{unconfirmed = Epoch} = State) ->
    {noreply, complete(State#state{unconfirmed = recalled})};
handle_info({open, Epoch}, #state{epoch = Epoch} = State) ->
    {noreply, open(State)};
handle_info({show, Epoch, After}, #state{epoch = Epoch} = State) ->
    {noreply, ask_to_show(After, State)};
handle_info({recall, Epoch, Keys}, #state{epoch = Epoch} = State) ->
    {noreply, recall(Keys, State)};
handle_info({write_each, Encodings, From, Write, Answer}, State) ->
    {noreply, write_each(Encodings, From, Write, Answer, State)};
handle_info(show_hidden, #state{hidden = Hidden} = State) ->
    {Entries, Next} = barrel_p2p_map_hidden:next(Hidden),
    Show = fun({Key, Value}, Acc) -> show_entry(Key, Value, Acc) end,
    {noreply, sort_undecided(lists:foldl(Show, State#state{hidden = Next}, Entries))};
handle_info({sort, Epoch}, #state{epoch = Epoch} = State) ->
    {noreply, sort_undecided(State#state{sorting = false})};
handle_info(Message, #state{requests = Requests} = State) ->
    case gen_server:check_response(Message, Requests, true) of
        {{reply, Result}, Label, Rest} -> {noreply, answered(Label, Result, State#state{requests = Rest})};
        %% the store died; its successor says when there is a gossip
        {{error, _}, Label, Rest} -> {noreply, answered(Label, {error, closed}, State#state{requests = Rest})};
        _ -> {noreply, other(Message, State)}
    end.

other({'DOWN', _Monitor, process, Pid, _Reason}, State) ->
    unsubscribe(Pid, State);
other(_Message, State) ->
    State.

%%%===================================================================
%%% The gossip
%%%===================================================================

open(#state{closing = true} = State) ->
    State;
open(#state{map = #map{id = Map, options = Options}, epoch = Last} = State) ->
    Native = maps:with([persist, prune_on_peer_down, tombstone_ttl_ms], Options),
    Epoch = Last + 1,
    ok = barrel_p2p_gossip:follow(Map),
    request(
        fun(Node, Id) -> barrel_p2p_nif:map_open(Node, Id, Map, Native) end,
        {open, Epoch},
        State#state{epoch = Epoch, opened = waiting, ready = false, unread = false, sorting = false, seen = none, told = false}
    ).

ask_to_show(After, #state{map = #map{id = Map}, epoch = Epoch} = State) ->
    Show = fun(Node, Id) -> barrel_p2p_nif:map_show(Node, Id, Map, After) end,
    request(Show, {show, Epoch, After}, State).

%% Keys of which the gossip tells several different values: it says which of them is the newest.
sort_undecided(#state{told = Told, sorting = Sorting} = State) when Told =:= false; Sorting ->
    State;
sort_undecided(#state{map = #map{id = Map}, epoch = Epoch, told = Told, keys = Keys} = State) ->
    case barrel_p2p_map_keys:take_undecided(?SORTED, Keys) of
        {[], _} when Told =:= sorting ->
            complete(finish_read(State#state{told = true}));
        {[], _} ->
            State;
        {Entries, Asked} ->
            Sort = fun(Node, Id) -> barrel_p2p_nif:map_sort(Node, Id, Map, Entries) end,
            request(Sort, {sorted, Epoch}, State#state{keys = Asked, sorting = true})
    end.

write(_Write, From, #state{opened = {error, Reason} = Error} = State) when not ?is_kept(Reason) ->
    gen_server:reply(From, Error),
    State;
write(Write, From, #state{ready = false, held = Held} = State) ->
    State#state{held = [{From, Write} | Held]};
write({put, Key, Value} = Write, From, #state{map = #map{id = Map}, epoch = Epoch, own = Own} = State) ->
    Put = fun(Node, Id) -> barrel_p2p_nif:map_put(Node, Id, Map, Key, Value) end,
    request(Put, {written, Epoch, From, Write}, State#state{own = Own#{Key => Value}});
write({remove, Key} = Write, From, #state{epoch = Epoch} = State) ->
    Term = term(Key),
    case {barrel_p2p_map_keys:encodings(Term, State#state.keys), unseen(Term, State)} of
        %% The removal of what the gossip does not know yet would leave no trace, and what others have would come back.
        {[], [Row]} -> request_recall(Row, false, {known, Epoch, From, Write}, State);
        {[], []} -> remove(Write, From, State);
        {Encodings, _} -> write_each(Encodings ++ [canonical], From, Write, ok, State)
    end.

remove({remove, Key} = Write, From, #state{map = #map{id = Map}, epoch = Epoch} = State) ->
    Remove = fun(Node, Id) -> barrel_p2p_nif:map_remove(Node, Id, Map, Key) end,
    request(Remove, {written, Epoch, From, Write}, State).

%% Does a write for the entries of one key in several encodings, and then answers the caller.
write_each([], From, _Write, Answer, State) ->
    gen_server:reply(From, Answer),
    State;
write_each([Encoding | _] = Encodings, From, Write, Answer, #state{map = #map{id = Map}, epoch = Epoch} = State) ->
    Key =
        case Encoding of
            canonical -> element(2, Write);
            _ -> Encoding
        end,
    Fun =
        case Write of
            {put, _, Value} -> fun(Node, Id) -> barrel_p2p_nif:map_put(Node, Id, Map, Key, Value) end;
            {remove, _} -> fun(Node, Id) -> barrel_p2p_nif:map_remove(Node, Id, Map, Key) end
        end,
    request(Fun, {written_each, Epoch, From, Write, Answer, Encodings}, State).

%% The canonical entry of a key has a value. Its other entries get the same one. They are not removed, because older nodes
%% would hide the key then.
finish_put(From, {put, Key, _} = Write, Answer, #state{keys = Keys} = State) ->
    Others =
        case barrel_p2p_map_keys:is_empty(Keys) of
            true -> [];
            false -> lists:delete(canonical, barrel_p2p_map_keys:encodings(term(Key), Keys))
        end,
    write_each(Others, From, Write, Answer, disown(Write, State)).

%% It was encoded here.
term(Bytes) ->
    {ok, Term} = barrel_p2p_term:decode(Bytes),
    Term.

request(Fun, Label, #state{requests = Requests} = State) ->
    State#state{requests = barrel_p2p_gossip:request_write(Fun, Label, Requests)}.

answered({open, Epoch}, Result, #state{epoch = Epoch} = State) ->
    opened(Result, State);
answered({show, Epoch, After}, Result, #state{epoch = Epoch} = State) ->
    shown(Result, After, State);
answered({sorted, Epoch}, {sorted, Entries}, #state{epoch = Epoch, keys = Keys} = State) ->
    {Changes, Sorted} = barrel_p2p_map_keys:sort(Entries, Keys),
    sort_undecided(update_all(Changes, State#state{keys = Sorted, sorting = false}));
answered({sorted, Epoch}, {error, busy}, #state{epoch = Epoch} = State) ->
    _ = erlang:send_after(?AGAIN_MS, self(), {sort, Epoch}),
    State;
%% It came to a gossip that had just begun, and in which the map was not open yet.
answered({Step, Before, From, Write}, {error, no_such_map}, #state{epoch = Epoch} = State) when
    Step =:= written orelse Step =:= known, Before < Epoch
->
    write(Write, From, disown(Write, State));
answered({known, _, From, Write}, ok, State) ->
    remove(Write, From, State);
%% It is done, and not durable. So is the removal, which answers that.
answered({known, _, From, Write}, {error, {disk, _}}, State) ->
    remove(Write, From, State);
answered({known, _, From, _}, Error, State) ->
    gen_server:reply(From, result(Error)),
    State;
answered({written, Before, From, Write}, ok, #state{epoch = Epoch, opened = Opened, seen = Seen, missed = Missed} = State) when
    Before < Epoch, Opened =:= waiting orelse Seen =/= none
->
    State#state{missed = [{From, Write} | Missed]};
answered({recalled, Epoch, [_ | Keys] = All}, Result, #state{epoch = Epoch} = State) ->
    case Result of
        {error, busy} ->
            _ = erlang:send_after(?AGAIN_MS, self(), {recall, Epoch, All}),
            State;
        %% there is another gossip soon
        {error, Reason} when Reason =:= closed; Reason =:= not_listening ->
            State;
        _ ->
            recall(Keys, State)
    end;
%% Others had removed it already, and nothing was told.
answered({written, _, From, {remove, Key}}, Result, State) when Result =:= ok; element(1, element(2, Result)) =:= disk ->
    Gone = [K || {K, _} <- unseen(term(Key), State)],
    Hidden = lists:foldl(fun hide/2, State, Gone),
    gen_server:reply(From, Result),
    Hidden;
answered({written, _, From, {put, _, _} = Write}, ok, State) ->
    finish_put(From, Write, ok, State);
answered({written, _, From, {put, _, _} = Write}, {error, {disk, _}} = Error, State) ->
    finish_put(From, Write, Error, State);
answered({written, _, From, Write}, Result, State) ->
    gen_server:reply(From, result(Result)),
    disown(Write, State);
answered({written_each, _, From, Write, Answer, [_ | Encodings]}, ok, State) ->
    write_each(Encodings, From, Write, Answer, State);
answered({written_each, _, From, Write, Answer, Encodings}, {error, busy}, State) ->
    _ = erlang:send_after(?AGAIN_MS, self(), {write_each, Encodings, From, Write, Answer}),
    State;
answered({written_each, Before, From, Write, _, _}, {error, no_such_map}, #state{epoch = Epoch} = State) when Before < Epoch ->
    write(Write, From, State);
answered({written_each, _, From, Write, _, [_ | Encodings]}, {error, {disk, _}} = Error, State) ->
    write_each(Encodings, From, Write, Error, State);
answered({written_each, _, From, _, _, _}, Error, State) ->
    gen_server:reply(From, result(Error)),
    State;
answered({close, From}, {error, Reason} = Error, State) when
    Reason =:= busy; Reason =:= closed; Reason =:= not_listening
->
    gen_server:reply(From, result(Error)),
    open(State#state{closing = false});
answered({close, From}, Result, State) ->
    gen_server:reply(From, Result),
    State;
answered(_OfAnEarlierGossip, _Result, State) ->
    State.

disown({put, Key, Value}, #state{own = Own} = State) when map_get(Key, Own) =:= Value ->
    State#state{own = maps:remove(Key, Own)};
disown(_Write, State) ->
    State.

%% What was told before is of an earlier gossip, or is told again.
opened(ok, State) ->
    ask_to_show(<<>>, answer_openers(forget_seen(State#state{opened = ok, reported = undefined})));
%% This node has no file for it until it starts again, and keeps it in memory.
opened({error, {disk, _} = Reason} = Error, State) ->
    ask_to_show(<<>>, answer_openers(forget_seen(report(Reason, State#state{opened = Error}))));
%% there is another one soon
opened({error, closed}, State) ->
    State;
opened({error, busy}, #state{epoch = Epoch} = State) ->
    _ = erlang:send_after(?AGAIN_MS, self(), {open, Epoch}),
    State;
opened({error, Reason} = Error, #state{epoch = Epoch, held = Held} = State) ->
    %% Whoever made it hears of it by its next write, until the disk is well again.
    _ = erlang:send_after(?RETRY_MS, self(), {open, Epoch}),
    lists:foreach(fun({From, _}) -> gen_server:reply(From, result(Error)) end, Held),
    answer_openers(report(Reason, State#state{opened = result(Error), held = []})).

%% The gossip gives all entries from the first.
forget_seen(#state{hidden = Hidden} = State) ->
    State#state{seen = #{}, hidden = barrel_p2p_map_hidden:clear(Hidden)}.

%% The same again is no news; an opener is told, and that there is no endpoint was said.
report(not_listening, State) ->
    State;
report(Reason, #state{openers = [_ | _]} = State) ->
    State#state{reported = Reason};
report(Reason, #state{reported = Reason} = State) ->
    State;
report(Reason, #state{map = #map{name = Name}} = State) ->
    barrel_p2p_log:report(error, "a map cannot be opened", #{map => Name, reason => Reason}),
    State#state{reported = Reason}.

%% An opener may rely on what the file has, unless the file cannot be read.
answer_openers(#state{opened = waiting} = State) ->
    State;
answer_openers(#state{opened = ok, read = false, unread = false} = State) ->
    State;
answer_openers(#state{opened = Opened, openers = Openers} = State) ->
    lists:foreach(fun(From) -> gen_server:reply(From, Opened) end, Openers),
    State#state{openers = []}.

%% The table has all that the gossip has of the map, and with it what the disk has.
finish_read(#state{unread = false, read = false, told = true, map = #map{name = Name}} = State) ->
    ok = barrel_p2p_map_sup:set_file(Name, read),
    answer_openers(State#state{read = true});
finish_read(State) ->
    State.

answer_missed(Answer, #state{missed = Missed} = State) ->
    lists:foldl(
        fun
            ({From, {put, _, _} = Write}, Acc) when Answer =:= ok ->
                finish_put(From, Write, ok, Acc);
            ({From, Write}, Acc) ->
                gen_server:reply(From, Answer),
                disown(Write, Acc)
        end,
        State#state{missed = []},
        Missed
    ).

shown({more, Last}, _After, State) ->
    ask_to_show(Last, State);
shown(ok, _After, State) ->
    sort_undecided(State#state{told = sorting});
shown({error, busy}, After, #state{epoch = Epoch} = State) ->
    _ = erlang:send_after(?AGAIN_MS, self(), {show, Epoch, After}),
    State;
%% there is another gossip soon
shown({error, _}, _After, State) ->
    State.

%% What the table has beyond what was told is gone. But a gossip that began anew knows nothing of what only others
%% keep; it is ready when it has asked them, or has waited for them for long enough to write. What they do not tell
%% either is recalled; after a long time apart, only where nobody else keeps the map. Not of one whose values go with
%% their writers: the table does not say who they were.
complete(#state{map = #map{table = Table, options = Options}, told = true, ready = true, seen = #{} = Seen} = State) ->
    Unseen = [Key || Key <- ets:select(Table, [{{'$1', '_'}, [], ['$1']}]), not is_map_key(Key, Seen)],
    case {Unseen, State#state.unconfirmed, Options} of
        {[_ | _], recalled, #{prune_on_peer_down := false}} -> recall(Unseen, answer_missed(ok, State));
        {[_ | _], Since, _} when is_integer(Since) -> answer_missed(ok, State);
        _ -> answer_missed(ok, lists:foldl(fun hide/2, finish_replay(State#state{unconfirmed = none}), Unseen))
    end;
complete(State) ->
    State.

finish_replay(#state{keys = Keys, epoch = Epoch} = State) ->
    {Changes, Confirmed} = barrel_p2p_map_keys:finish_replay(Epoch, Keys),
    update_all(Changes, State#state{keys = Confirmed, seen = none}).

%% The row of a key that the gossip has not told of, if there is one.
unseen(Key, #state{map = #map{table = Table}, seen = Seen}) when is_map(Seen), not is_map_key(Key, Seen) ->
    ets:lookup(Table, Key);
unseen(_Key, _State) ->
    [].

%% One after the other; what is refused is gone.
recall([], State) ->
    complete(State#state{unconfirmed = none});
recall([Key | More] = Keys, State) ->
    case unseen(Key, State) of
        [Row] -> request_recall(Row, State#state.apart, {recalled, State#state.epoch, Keys}, State);
        [] -> recall(More, State)
    end.

request_recall({Key, Value}, Alone, Label, #state{map = #map{id = Map}} = State) ->
    {K, V} = {barrel_p2p_key:encode(Key), barrel_p2p_term:encode(Value)},
    request(fun(Node, Id) -> barrel_p2p_nif:map_recall(Node, Id, Map, K, V, Alone) end, Label, State).

%% In the words of the API.
result({error, closed}) -> {error, not_listening};
result(Result) -> Result.

%%%===================================================================
%%% Events
%%%===================================================================

told({map_put, _, Key, Value}, State) ->
    show_entry(Key, Value, State);
told({map_removed, _, Key}, #state{hidden = Hidden} = State) ->
    Left = State#state{hidden = barrel_p2p_map_hidden:remove(Key, Hidden)},
    case barrel_p2p_key:decode(Key) of
        {ok, K, Canonical} ->
            Entry = {K, encoding(Key, Canonical)},
            {Outcome, Keys} = barrel_p2p_map_keys:remove(Entry, current(Entry, State), State#state.keys),
            update(K, Outcome, Left#state{keys = Keys});
        {error, _} ->
            Left
    end;
%% It had far too much to read, and has missed what came then.
told({map_behind, _}, State) ->
    open(State);
told({map_unread, _, Cause}, #state{map = #map{name = Name}} = State) ->
    ok = barrel_p2p_map_sup:set_file(Name, {unreadable, Cause}),
    State#state{unread = true, read = false};
told({map_read, _}, State) ->
    finish_read(State#state{unread = false});
told({map_ready, _}, #state{held = Held} = State) ->
    Ready = complete(State#state{ready = true, held = []}),
    lists:foldr(fun({From, Write}, Acc) -> write(Write, From, Acc) end, Ready, Held).

%% An entry of the gossip has this value.
show_entry(Key, Value, #state{epoch = Epoch, hidden = Hidden} = State) ->
    case {barrel_p2p_key:decode(Key), barrel_p2p_term:decode(Value)} of
        {{error, too_many_atoms}, _} ->
            State#state{hidden = barrel_p2p_map_hidden:add(Key, Value, Hidden)};
        {{error, _}, _} ->
            State;
        {{ok, K, Canonical}, Decoded} ->
            {Shown, Next} =
                case Decoded of
                    {ok, V} -> {judge(K, V, Key, Value, State), barrel_p2p_map_hidden:remove(Key, Hidden)};
                    {error, too_many_atoms} -> {none, barrel_p2p_map_hidden:add(Key, Value, Hidden)};
                    {error, _} -> {none, barrel_p2p_map_hidden:remove(Key, Hidden)}
                end,
            Entry = {K, encoding(Key, Canonical)},
            {Outcome, Keys} = barrel_p2p_map_keys:put(Entry, Shown, current(Entry, State), Epoch, State#state.keys),
            update(K, Outcome, State#state{keys = Keys, hidden = Next})
    end.

encoding(Key, Key) -> canonical;
encoding(Key, _Canonical) -> Key.

%% What readers see of a key, if the gossip node has reported it. It is of no importance for a canonical entry.
current({_Key, canonical}, _State) ->
    none;
current({Key, _}, #state{map = #map{table = Table}} = State) ->
    case ets:lookup(Table, Key) of
        [{_, Value} = Row] ->
            case unseen(Key, State) of
                [Row] -> stale;
                [] -> {ok, Value}
            end;
        [] ->
            none
    end.

update(Key, {ok, Value}, State) -> show(Key, Value, State);
update(Key, none, State) -> hide(Key, State);
update(Key, undecided, State) -> see(Key, State).

update_all(Changes, State) ->
    lists:foldl(fun({Key, Outcome}, Acc) -> update(Key, Outcome, Acc) end, State, Changes).

%% What was written here was judged by its caller, and what is shown when it came first.
judge(K, V, Key, Value, #state{map = #map{id = Map, table = Table, options = Options}, own = Own}) ->
    IsJudged = maps:find(Key, Own) =:= {ok, Value} orelse ets:lookup(Table, K) =:= [{K, V}],
    case IsJudged orelse barrel_p2p_map:is_valid(Options, V) of
        true ->
            {ok, V};
        false ->
            Reject = fun(Node) -> barrel_p2p_nif:map_reject(Node, Map, Key, Value) end,
            ok = barrel_p2p_gossip:do(Reject),
            none
    end.

show(Key, Value, #state{map = #map{table = Table}} = State) ->
    case ets:lookup(Table, Key) of
        [{_, Value}] ->
            ok;
        _ ->
            true = ets:insert(Table, {Key, Value}),
            notify({put, Key, Value}, State)
    end,
    see(Key, State).

hide(Key, #state{map = #map{table = Table}, seen = Seen} = State) ->
    case ets:take(Table, Key) of
        [] -> ok;
        [_] -> notify({remove, Key}, State)
    end,
    case Seen of
        none -> State;
        _ -> State#state{seen = maps:remove(Key, Seen)}
    end.

%% The gossip node has reported this key.
see(_Key, #state{seen = none} = State) -> State;
see(Key, #state{seen = Seen} = State) -> State#state{seen = Seen#{Key => []}}.

notify(Event, #state{map = #map{name = Name}, subscribers = Subscribers}) ->
    lists:foreach(fun(Pid) -> Pid ! {barrel_p2p_map, Name, Event} end, maps:keys(Subscribers)).

unsubscribe(Pid, #state{map = #map{name = Name}, subscribers = Subscribers} = State) ->
    case maps:take(Pid, Subscribers) of
        {Monitor, Rest} ->
            erlang:demonitor(Monitor, [flush]),
            ok = barrel_p2p_map_sup:remove_subscriber(Name, Pid),
            State#state{subscribers = Rest};
        error ->
            State
    end.
