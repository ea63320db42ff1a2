%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Confirms that a slot has no tenure, before a node creates one or continues from a copy. A
%%% missing entry does not prove that, because it may be late. Pure; a part of
%%% {@link barrel_p2p_child_slot_life}. Times are monotonic milliseconds.
%%%
%%% The node asks a few <em>referees</em>, which all nodes choose alike. An answer has the tenure of
%%% its sender, and names the <em>leads</em>: the nodes that have lately asked or had a tenure. These
%%% are asked too. So of two nodes that claim a slot, at least one asks the other. If the record
%%% of a lead has not arrived, the node waits for it as for an answer. That includes the <em>strangers</em>:
%%% the nodes that have asked before their record arrived. Any other lead that is no member has failed or left.
%%%
%%% <pre>
%%%   idle ---- a claim ----> asking ---- no answer objects ----> idle (confirmed)
%%%                            |  ^
%%%   an answer objects, or a  |  | after a second
%%%   node of lower name asks  v  |
%%%                           paused
%%% </pre>
-module(barrel_p2p_child_inquiry).

%% API
-export([new/0, confirm/4, cancel/1, handle_answer/5]).
-export([handle_question/3, answer/3, is_answer/1, add_leads/3, expire_leads/2]).
-export([add_loss/1, has_loss/1, is_idle/1, patience_ms/0]).

-export_type([inquiry/0, round/0, answer/0]).

-type env() :: barrel_p2p_child_slot_life:env().
-type claim() :: create | {take, node(), barrel_p2p_fences:fence()}.
-type round() :: {Began :: integer(), Number :: pos_integer()}.
%% `member' marks a lead that the sender reaches.
-type lead() :: node() | {member, node()} | state_lost.
-type answer() ::
    {barrel_p2p_child_tenure:tenure() | undefined, [lead()], DroppedMsAgo :: timeout()}
    %% the node is getting a tenure itself
    | busy
    %% the node has no channel, or gives no valid answer
    | unknown.

-record(asking, {
    round :: round(),
    claim :: claim(),
    asked = #{} :: #{node() => At :: integer() | answered},
    leads = [] :: [lead()],
    found = #{} :: barrel_p2p_child_tenure:others()
}).

-record(inquiry, {
    phase = idle :: idle | #asking{} | {paused, Until :: integer()},
    rounds = 0 :: non_neg_integer(),
    %% the time of this node itself is when it dropped its tenure
    leads = #{} :: #{node() => At :: integer()},
    %% a part of the leads
    strangers = #{} :: #{node() => AskedAt :: integer()}
}).

-opaque inquiry() :: #inquiry{}.

%% A member that does not answer delays the start of a child by this time.
-define(PATIENCE_MS, 10000).
%% After a failure the calls are already waiting, and further members may have failed.
-define(FAILOVER_PATIENCE_MS, 1000).
-define(PAUSE_MS, 1000).
%% By then the entry of a lead has arrived.
-define(LEAD_MS, 60000).

%%%===================================================================
%%% Asking
%%%===================================================================

%% @doc Returns an inquiry without a claim and without leads.
-spec new() -> inquiry().
new() ->
    #inquiry{}.

%% @doc Begins or continues to check the claim that follows from the `Known' tenures. Unless it is
%% confirmed, the caller sends the questions, and calls again after each answer and each second.
-spec confirm(claim(), Known :: barrel_p2p_child_tenure:others(), env(), inquiry()) ->
    {confirmed | {wait, Questions :: [{node(), round()}]}, inquiry()}.
confirm(_Claim, _Known, #{now := Now}, #inquiry{phase = {paused, Until}} = Inquiry) when Now < Until ->
    {{wait, []}, Inquiry};
confirm(Claim, Known, #{now := Now} = Env, #inquiry{phase = #asking{claim = Claim}} = Inquiry) ->
    #asking{found = Found} = Inquiry#inquiry.phase,
    case barrel_p2p_child_tenure:claim(maps:merge(Known, Found)) of
        Claim -> ask_remaining(Env, Inquiry);
        _ -> {{wait, []}, pause(Now, Inquiry)}
    end;
confirm(Claim, Known, #{now := Now, referees := Referees} = Env, #inquiry{rounds = Rounds} = Inquiry) ->
    Leads = Referees() ++ list_leads(Env, Inquiry),
    Asking = #asking{round = {Now, Rounds + 1}, claim = Claim, leads = Leads},
    confirm(Claim, Known, Env, Inquiry#inquiry{phase = Asking, rounds = Rounds + 1}).

ask_remaining(#{now := Now, members := Members} = Env, #inquiry{phase = Asking} = Inquiry) ->
    #asking{round = {Began, _} = Round, asked = Before, leads = Leads} = Asking,
    New = [Node || Node <- lists:usort(Leads) -- maps:keys(Before), lists:member(Node, Members)],
    Asked = maps:merge(Before, maps:from_keys(New, Now)),
    Patience = choose_patience(Env, Inquiry),
    IsAwaited = fun
        ({_Node, answered}) -> false;
        ({Node, At}) -> Now < At + Patience andalso lists:member(Node, Members)
    end,
    AwaitsRecord = Now < Began + Patience andalso list_unknown(Asking, Env, Inquiry) =/= [],
    case AwaitsRecord orelse lists:any(IsAwaited, maps:to_list(Asked)) of
        true ->
            Questions = [{Node, Round} || Node <- New],
            {{wait, Questions}, Inquiry#inquiry{phase = Asking#asking{asked = Asked}}};
        false ->
            {confirmed, cancel(Inquiry)}
    end.

%% A referee may still reach a node that has failed or left.
list_unknown(#asking{leads = Leads, asked = Asked}, #{node := Self, members := Members} = Env, Inquiry) ->
    Known = [Self | Members] ++ list_failed(Env, Inquiry) ++ maps:keys(Asked),
    Reached = [Node || {member, Node} <- Leads] ++ list_strangers(Env, Inquiry),
    [Node || Node <- Reached, not lists:member(Node, Known)].

choose_patience(Env, Inquiry) ->
    case list_failed(Env, Inquiry) of
        [] -> ?PATIENCE_MS;
        _Failed -> ?FAILOVER_PATIENCE_MS
    end.

%% @doc Ends the check of a claim.
-spec cancel(inquiry()) -> inquiry().
cancel(Inquiry) ->
    Inquiry#inquiry{phase = idle}.

%% @doc Applies an answer, unless its round has ended.
-spec handle_answer(node(), round(), answer(), env(), inquiry()) -> inquiry().
handle_answer(Node, Round, unknown, Env, Inquiry) ->
    handle_answer(Node, Round, {undefined, [], infinity}, Env, Inquiry);
handle_answer(Node, Round, Answer, #{now := Now}, #inquiry{phase = #asking{round = Round}} = Inquiry) ->
    {Began, _} = Round,
    case Answer of
        %% a tenure that was dropped during the round may be on a node that had already answered
        {Tenure, Leads, DroppedMsAgo} when DroppedMsAgo > Now - Began ->
            Inquiry#inquiry{phase = record_answer(Node, Tenure, Leads, Inquiry#inquiry.phase)};
        _ ->
            pause(Now, Inquiry)
    end;
handle_answer(_Node, _Round, _Answer, _Env, Inquiry) ->
    Inquiry.

record_answer(Node, undefined, Leads, #asking{asked = Asked} = Asking) ->
    Asking#asking{asked = Asked#{Node => answered}, leads = Leads ++ Asking#asking.leads};
record_answer(Node, Tenure, Leads, #asking{found = Found} = Asking) ->
    record_answer(Node, undefined, Leads, Asking#asking{found = Found#{Node => Tenure}}).

pause(Now, Inquiry) ->
    Inquiry#inquiry{phase = {paused, Now + ?PAUSE_MS}}.

%% @doc Returns the longest wait for an answer.
-spec patience_ms() -> pos_integer().
patience_ms() ->
    ?PATIENCE_MS.

%%%===================================================================
%%% Answering
%%%===================================================================

%% @doc Records a question, before its {@link answer/3}. Of two nodes that ask, the lower name continues.
-spec handle_question(Asker :: node(), env(), inquiry()) -> inquiry().
handle_question(Asker, #{node := Self, now := Now} = Env, #inquiry{phase = #asking{}} = Inquiry) when
    Asker < Self
->
    add_asker(Asker, Env, pause(Now, Inquiry));
handle_question(Asker, Env, Inquiry) ->
    add_asker(Asker, Env, Inquiry).

add_asker(Asker, #{now := Now, members := Members}, Before) ->
    #inquiry{strangers = Strangers} = Inquiry = add_leads([Asker], Now, Before),
    case lists:member(Asker, Members) of
        true -> Inquiry;
        false -> Inquiry#inquiry{strangers = Strangers#{Asker => Now}}
    end.

%% @doc Returns the answer of this node.
-spec answer(Own :: barrel_p2p_child_tenure:tenure() | undefined, env(), inquiry()) -> answer().
answer(_Own, _Env, #inquiry{phase = #asking{}}) ->
    busy;
answer(Own, #{node := Self, now := Now, members := Members} = Env, #inquiry{leads = Leads} = Inquiry) ->
    Nodes = list_leads(Env, Inquiry),
    Reached = Members ++ list_strangers(Env, Inquiry),
    Marked = Nodes ++ [{member, Node} || Node <- Nodes, lists:member(Node, Reached)],
    case Leads of
        #{Self := Dropped} -> {Own, Marked, Now - Dropped};
        _ -> {Own, Marked, infinity}
    end.

%% @doc Adds to an answer that a state has vanished with its node. The mark is among the leads.
-spec add_loss(answer()) -> answer().
add_loss({Tenure, Leads, DroppedMsAgo}) -> {Tenure, [state_lost | Leads], DroppedMsAgo};
add_loss(Answer) -> Answer.

%% @doc Whether an answer has the mark of {@link add_loss/1}.
-spec has_loss(answer()) -> boolean().
has_loss({_Tenure, Leads, _DroppedMsAgo}) -> lists:member(state_lost, Leads);
has_loss(_Answer) -> false.

%% @doc Whether a term of another node is an answer.
-spec is_answer(term()) -> boolean().
is_answer({Tenure, Leads, _DroppedMsAgo}) when length(Leads) >= 0 ->
    Tenure =:= undefined orelse barrel_p2p_child_tenure:is_tenure(Tenure);
is_answer(Term) ->
    Term =:= busy.

%%%===================================================================
%%% Leads
%%%===================================================================

%% @doc Records nodes that may have a tenure, or know where it went.
-spec add_leads([node()], Now :: integer(), inquiry()) -> inquiry().
add_leads(Nodes, Now, #inquiry{leads = Leads, strangers = Strangers} = Inquiry) ->
    Inquiry#inquiry{leads = maps:merge(Leads, maps:from_keys(Nodes, Now)), strangers = maps:without(Nodes, Strangers)}.

%% @doc Removes the old leads. Returns when the last of the others expires.
-spec expire_leads(Now :: integer(), inquiry()) -> {integer() | never, inquiry()}.
expire_leads(Now, #inquiry{leads = Before, strangers = Strangers} = Inquiry) ->
    Leads = maps:filter(fun(_Node, At) -> Now < At + ?LEAD_MS end, Before),
    Expired = Inquiry#inquiry{leads = Leads, strangers = maps:with(maps:keys(Leads), Strangers)},
    case maps:values(Leads) of
        [] -> {never, Expired};
        Times -> {lists:max(Times) + ?LEAD_MS, Expired}
    end.

%% @doc Whether there is neither a claim nor a lead.
-spec is_idle(inquiry()) -> boolean().
is_idle(#inquiry{phase = Phase, leads = Leads}) ->
    Phase =:= idle andalso Leads =:= #{}.

list_leads(#{others := Others}, #inquiry{leads = Leads}) ->
    maps:keys(maps:merge(Leads, Others)).

list_failed(#{node := Self, members := Members} = Env, #inquiry{leads = Leads} = Inquiry) ->
    maps:keys(maps:without([Self | Members] ++ list_strangers(Env, Inquiry), Leads)).

%% One whose record takes longer than an answer may take has failed.
list_strangers(#{now := Now}, #inquiry{strangers = Strangers}) ->
    [Node || {Node, AskedAt} <- maps:to_list(Strangers), Now < AskedAt + ?PATIENCE_MS].
