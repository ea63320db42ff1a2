%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Asks the servers of a Raft group for their state, and the nodes that those name. Runs in the
%%% caller, and leaves no message behind.
%%%
%%% `ra' never connects to a node again by itself. The surveys of the servers do that.
-module(barrel_p2p_raft_survey).

%% API
-export([run/2]).

-export_type([scope/0]).

%% `leader' ends as soon as the known group has one. `cluster' also asks the connected nodes.
%% `recovery' also waits for a slow member, because it would give up the updates of a silent one.
-type scope() :: leader | servers | cluster | recovery.

-record(survey, {
    name :: barrel_p2p_raft:name(),
    scope :: scope(),
    listed :: [node()],
    known :: barrel_p2p_raft_view:known(),
    alias :: reference(),
    %% a node is `unreachable' until it has answered
    answers = #{} :: barrel_p2p_raft_view:answers(),
    pending = [] :: [node()],
    deadline = infinity :: barrel_p2p_time:deadline()
}).

-define(ANSWER_MS, 2000).
%% A call also ends when its node becomes unreachable.
-define(SLOW_ANSWER_MS, 30000).
%% All nodes of a full mesh, and a sample of a larger cluster.
-define(MAX_BYSTANDERS, 64).

%% @doc Returns the state of a group, and updates what this node knows of it.
-spec run(barrel_p2p_raft:name(), scope()) -> barrel_p2p_raft_view:view().
run(Name, Scope) ->
    Listed = read_listed(Name),
    #{servers := Servers} = Known = barrel_p2p_raft_local:known(Name),
    New = #survey{name = Name, scope = Scope, listed = Listed, known = Known, alias = alias()},
    Rivals = barrel_p2p_raft_local:rivals(Name),
    OfServers = collect(ask([node() | Listed] ++ Servers ++ Rivals ++ list_further(Scope), New)),
    Bystanders = lists:sublist(list_bystanders(to_view(OfServers)), ?MAX_BYSTANDERS),
    View = to_view(collect(ask(Bystanders, OfServers))),
    true = unalias(New#survey.alias),
    ok = flush(New#survey.alias),
    ok = remember(Name, Known, barrel_p2p_raft_view:known(View)),
    ok = update_rivals(Name, Scope, Rivals, View),
    View.

read_listed(Name) ->
    case barrel_p2p_raft_local:find(Name) of
        {ok, #{listed := Listed}} -> Listed;
        error -> []
    end.

list_further(Scope) when Scope =:= cluster; Scope =:= recovery -> lists:sublist(nodes(), ?MAX_BYSTANDERS);
list_further(_Scope) -> [].

%% The list may name none of the present servers. A group that was founded then would look empty.
list_bystanders(View) ->
    case {barrel_p2p_raft_view:status(View), barrel_p2p_raft_view:holders(View)} of
        {{error, {not_founded, []}}, _} -> lists:uniq(nodes() ++ barrel_p2p_directory:members());
        {_, []} -> nodes();
        {_, [_ | _]} -> []
    end.

ask(Nodes, Survey) ->
    lists:foldl(fun ask_node/2, Survey, Nodes).

ask_node(Node, #survey{answers = Answers} = Survey) when is_map_key(Node, Answers) ->
    Survey;
ask_node(Node, #survey{name = Name, alias = Alias, answers = Answers, pending = Pending} = Survey) ->
    #survey{scope = Scope} = Survey,
    Timeout = choose_timeout(Scope, Node),
    _ = barrel_p2p_spawn:unlinked(fun() -> Alias ! {Alias, Node, fetch_status(Node, Name, Timeout)} end),
    Survey#survey{
        answers = Answers#{Node => unreachable},
        pending = [Node | Pending],
        deadline = barrel_p2p_time:deadline(longest_timeout(Scope))
    }.

choose_timeout(recovery, Node) ->
    case lists:member(Node, barrel_p2p_directory:members()) of
        true -> ?SLOW_ANSWER_MS;
        false -> ?ANSWER_MS
    end;
choose_timeout(_Scope, _Node) ->
    ?ANSWER_MS.

longest_timeout(recovery) -> ?SLOW_ANSWER_MS;
longest_timeout(_Scope) -> ?ANSWER_MS.

fetch_status(Node, Name, Timeout) ->
    try
        barrel_p2p_remote:call(Node, barrel_p2p_raft_local, status, [Name], Timeout)
    catch
        _:_ -> unreachable
    end.

collect(#survey{alias = Alias, answers = Answers, pending = Pending} = Survey) ->
    case is_complete(Survey) of
        true ->
            Survey;
        false ->
            receive
                {Alias, Node, Answer} ->
                    Next = Survey#survey{answers = Answers#{Node := Answer}, pending = Pending -- [Node]},
                    collect(ask(list_named(Answer) ++ list_rivals(Answer), Next))
            after barrel_p2p_time:time_left(Survey#survey.deadline) ->
                Survey#survey{pending = []}
            end
    end.

is_complete(#survey{pending = []}) ->
    true;
is_complete(#survey{scope = leader, known = #{group := [_ | _]}, answers = Answers} = Survey) ->
    Rivals = lists:flatmap(fun list_rivals/1, maps:values(Answers)),
    Rivals =:= [] andalso barrel_p2p_raft_view:status(to_view(Survey)) =:= ok;
is_complete(#survey{}) ->
    false.

list_named(#{log := #{members := Members}}) -> [Node || {_, Node} <- maps:keys(Members)];
list_named(#{known := #{servers := Servers}}) -> Servers;
list_named(_Silent) -> [].

list_rivals(#{rivals := Nodes}) -> Nodes;
list_rivals(_Silent) -> [].

to_view(#survey{answers = Answers, listed = Listed, known = Known}) ->
    barrel_p2p_raft_view:new(Answers, Listed, Known).

flush(Alias) ->
    receive
        {Alias, _Node, _Answer} -> flush(Alias)
    after 0 -> ok
    end.

%% Another process may have learned more meanwhile.
remember(Name, Before, After) ->
    case After =/= Before andalso barrel_p2p_raft_local:known(Name) =:= Before of
        true -> barrel_p2p_raft_local:learn(Name, After);
        false -> ok
    end.

%% Only a survey that has awaited the answer of a rival may drop it.
update_rivals(Name, leader, _Asked, View) ->
    update_rivals(Name, servers, [], View);
update_rivals(Name, _Scope, Asked, #{rivals := Found}) ->
    Unasked = barrel_p2p_raft_local:rivals(Name) -- Asked,
    barrel_p2p_raft_local:note_rivals(Name, lists:usort(Found ++ Unasked)).
