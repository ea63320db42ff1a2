%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The `raft' commands of the tool. Runs in the command's process.
%%%
%%% Arguments are compared with the names that exist, and create no atoms. Without `--force', a
%%% command that loses states fails and describes the loss.
-module(barrel_p2p_admin_raft).

%% Commands
-export([show/2, add/2, remove/2, backup/2, restore/2, recover/2, drop/2]).
%% API
-export([read_groups/0]).

-type answer() :: barrel_p2p_admin_commands:answer().

%%%===================================================================
%%% Showing
%%%===================================================================

%% @doc Describes the groups of this node. The result is negative if one serves no requests, or
%% exists twice.
-spec show([], Timeout :: pos_integer()) -> answer().
show([], _Timeout) ->
    Groups = lists:map(fun describe_group/1, read_groups()),
    case lists:all(fun is_working/1, Groups) of
        true -> {ok, Groups};
        false -> {failed, Groups}
    end.

is_working(#{status := Status, rivals := Rivals}) ->
    Status =:= ok andalso Rivals =:= [].

%% @doc Reads all groups at the same time, because each waits for its silent servers.
-spec read_groups() -> [barrel_p2p_raft:info()].
read_groups() ->
    Names = lists:sort(barrel_p2p_raft:groups()),
    Requests = [erpc:send_request(node(), barrel_p2p_raft, info, [Name]) || Name <- Names],
    [Info || {ok, Info} <- lists:map(fun erpc:receive_response/1, Requests)].

describe_group(#{name := Name, local := Local, servers := Servers} = Info) ->
    Plain = maps:with([listed, spare, rivals, directory], Info),
    maps:merge(describe_status(Info), Plain#{
        group => Name,
        local => to_tag(Local),
        servers => lists:map(fun describe_server/1, Servers)
    }).

describe_status(#{status := ok, entities := Entities, bytes := Bytes}) ->
    Counts = lists:sort(maps:to_list(Entities)),
    Rows = [#{entities => to_text(Name), keys => Keys} || {Name, Keys} <- Counts],
    #{status => ok, bytes => Bytes, states => Rows};
describe_status(#{status := {error, Reason}}) ->
    {Cause, Remedy} = barrel_p2p_raft_text:explain(Reason),
    #{status => to_tag(Reason), cause => Cause, remedy => Remedy}.

describe_server(#{health := Health, is_draining := IsDraining} = Server) ->
    Plain = maps:with([node, role, disk], Server),
    Plain#{health => to_tag(Health), draining => IsDraining, cause => describe_cause(Health)}.

describe_cause({failed, Reason}) -> element(1, barrel_p2p_raft_text:explain(Reason));
describe_cause(_Health) -> undefined.

to_tag({Tag, _Detail}) -> Tag;
to_tag(Tag) -> Tag.

%%%===================================================================
%%% Servers
%%%===================================================================

%% @doc Makes a client a server.
-spec add([term()], Timeout :: pos_integer()) -> answer().
add([GroupText, NodeText], Timeout) ->
    with_group(GroupText, fun(#{name := Group} = Info) ->
        with_node(NodeText, Info, fun(Node) ->
            Result = barrel_p2p_raft:add_server(Group, Node, Timeout),
            to_answer(Result, #{group => Group, added => Node})
        end)
    end).

%% @doc Makes a server a client.
-spec remove([term()], Timeout :: pos_integer()) -> answer().
remove([GroupText, NodeText], Timeout) ->
    with_group(GroupText, fun(#{name := Group} = Info) ->
        with_node(NodeText, Info, fun(Node) ->
            Result = barrel_p2p_raft:remove_server(Group, Node, Timeout),
            to_answer(Result, #{group => Group, removed => Node})
        end)
    end).

%% @doc Makes this server the only one of its group.
-spec recover([term()], Timeout :: pos_integer()) -> answer().
recover([GroupText, #{force := true}], _Timeout) ->
    with_group(GroupText, fun(#{name := Group} = Info) ->
        report_successor(barrel_p2p_raft:recover(Group), Info, #{group => Group, node => node()})
    end);
recover([GroupText], _Timeout) ->
    with_group(GroupText, fun preview_recovery/1).

preview_recovery(#{status := ok}) ->
    to_error(has_majority);
preview_recovery(#{local := client}) ->
    to_error({not_a_server, node()});
preview_recovery(#{local := {failed, {disk, _, Cause} = Reason}}) when Cause =/= incomplete ->
    to_error(Reason);
preview_recovery(#{name := Group, servers := Servers}) ->
    Others = list_nodes(Servers) -- [node()],
    require_force([
        "this would make ", atom_to_binary(node()), " the only server of ", to_text(Group),
        ", and lose every update that its log lacks. Make sure that each other server (",
        join_texts(lists:map(fun erlang:atom_to_binary/1, Others)),
        ") is reachable or has stopped, and is not only cut off"
    ]).

%%%===================================================================
%%% States
%%%===================================================================

%% @doc Writes all states to a file on the machine of this node.
-spec backup([term()], Timeout :: pos_integer()) -> answer().
backup([GroupText, {file, File}], _Timeout) ->
    with_group(GroupText, fun(#{name := Group}) ->
        Result = barrel_p2p_raft:backup(Group, File),
        to_answer(Result, #{group => Group, node => node(), file => File})
    end).

%% @doc Replaces all states with those of a file on the machine of this node.
-spec restore([term()], Timeout :: pos_integer()) -> answer().
restore([GroupText, {file, File}, #{force := true}], _Timeout) ->
    with_group(GroupText, fun(#{name := Group} = Info) ->
        Result = barrel_p2p_raft:restore(Group, File),
        report_successor(Result, Info, #{group => Group, node => node(), file => File})
    end);
restore([GroupText, {file, File}], _Timeout) ->
    with_group(GroupText, fun(Info) -> preview_restore(File, Info) end).

preview_restore(File, #{name := Group} = Info) ->
    case barrel_p2p_raft_backup:read(Group, File) of
        {ok, #{tables := Tables}} ->
            Keys = barrel_p2p_admin_text:count(barrel_p2p_raft_machine:count_keys(Tables), "key"),
            require_force([
                "this would replace all states of ", to_text(Group), describe_size(Info),
                " with the ", Keys, " of ", barrel_p2p_text:line(File),
                ", and lose every update since that backup"
            ]);
        {error, Reason} ->
            to_error(Reason)
    end.

describe_size(#{status := ok, entities := Entities}) ->
    [" (", barrel_p2p_admin_text:count(lists:sum(maps:values(Entities)), "key"), ")"];
describe_size(#{status := {error, _}}) ->
    [].

%% @doc Deletes the states of entities that no member runs.
-spec drop([term()], Timeout :: pos_integer()) -> answer().
drop([GroupText, EntitiesText | Options], _Timeout) ->
    with_group(GroupText, fun(Info) ->
        with_entities(EntitiesText, Info, fun(Name) -> drop_states(Name, Info, Options) end)
    end).

drop_states(Name, #{name := Group, entities := Entities}, Options) ->
    #{Name := Keys} = Entities,
    case {barrel_p2p_raft_admin:check_unused(Name), Options} of
        {{error, Reason}, _} ->
            to_error(Reason);
        {ok, [#{force := true}]} ->
            Result = barrel_p2p_raft:drop(Group, Name),
            to_answer(Result, #{group => Group, dropped => to_text(Name), keys => Keys});
        {ok, []} ->
            Count = barrel_p2p_admin_text:count(Keys, "key"),
            require_force(["this would delete ", Count, " of the entities ", to_text(Name)])
    end.

%%%===================================================================
%%% Arguments
%%%===================================================================

with_group(Text, Run) ->
    Groups = barrel_p2p_raft:groups(),
    case barrel_p2p_admin_text:find_name(Text, Groups) of
        {ok, Group} ->
            {slow, fun() -> with_info(Group, Run) end};
        error ->
            {error, [
                "this node has no Raft group ", barrel_p2p_text:line(Text), "; it has ",
                join_names(Groups), ". Check the name, or choose another node with --node"
            ]}
    end.

with_info(Group, Run) ->
    case barrel_p2p_raft:info(Group) of
        {ok, Info} -> Run(Info);
        {error, Reason} -> to_error(Reason)
    end.

%% A server that is down may be no member any more.
with_node(Text, #{servers := Servers, listed := Listed}, Run) ->
    Known = lists:usort(Listed ++ list_nodes(Servers) ++ barrel_p2p_admin_text:known_nodes()),
    case barrel_p2p_admin_text:find_node(Text, Known) of
        {ok, Node} ->
            Run(Node);
        {error, _} = Error ->
            Error;
        none ->
            {error, [
                barrel_p2p_text:line(Text),
                " is neither a member nor a server: the commands members and raft list them"
            ]}
    end.

with_entities(_Text, #{status := {error, Reason}}, _Run) ->
    to_error(Reason);
with_entities(Text, #{name := Group, entities := Entities}, Run) ->
    Names = maps:keys(Entities),
    case barrel_p2p_admin_text:find_name(Text, Names) of
        {ok, Name} ->
            Run(Name);
        error ->
            {error, [
                to_text(Group), " stores no entities called ", barrel_p2p_text:line(Text),
                "; it stores ", join_names(Names)
            ]}
    end.

%%%===================================================================
%%% Answers
%%%===================================================================

to_answer(ok, Data) -> {ok, Data};
to_answer({ok, Keys}, Data) -> {ok, Data#{keys => Keys}};
to_answer({error, Reason}, _Data) -> to_error(Reason).

%% The group that replaces another may have fewer servers.
report_successor({ok, Keys}, #{name := Group, servers := Before}, Data) ->
    with_info(Group, fun(#{servers := After}) ->
        Servers = list_nodes(After),
        Notes = [note_former_server(Group, Node) || Node <- list_nodes(Before) -- Servers],
        {ok, Data#{keys => Keys, servers => Servers, notes => Notes}}
    end);
report_successor({error, Reason}, _Before, _Data) ->
    to_error(Reason).

note_former_server(Group, Node) ->
    unicode:characters_to_binary([
        atom_to_binary(Node), " is no server any more; add it or another node with ",
        "barrel_p2p raft add ", barrel_p2p_admin_text:shell_word(Group), " NODE"
    ]).

list_nodes(Servers) ->
    lists:usort([Node || #{node := Node} <- Servers]).

to_error(Reason) ->
    {error, barrel_p2p_raft:format_error(Reason)}.

require_force(Loss) ->
    {error, [Loss, ". Nothing was changed; add --force to accept the loss"]}.

join_names(Names) ->
    join_texts(lists:map(fun to_text/1, lists:sort(Names))).

join_texts([]) -> "none";
join_texts(Texts) -> lists:join(", ", Texts).

%% Not cut, because the operator passes it to the next command.
to_text(Name) ->
    unicode:characters_to_binary(barrel_p2p_text:term(Name)).
