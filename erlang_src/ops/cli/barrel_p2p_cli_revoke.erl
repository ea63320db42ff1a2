%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The commands `token revoke' and `revoke'. Part of the escript.
%%%
%%% Both first read the `token list' of a member. It names the members that the revocation shuts
%%% out, and the tokens and revocations that the directory of the authority may lack. Nothing is
%%% signed or sent before the user has agreed.
-module(barrel_p2p_cli_revoke).

%% API
-export([revoke_token/3, deliver_statement/3]).

%% The member that spreads the revocation.
-record(member, {
    node :: node(),
    connection :: barrel_p2p_admin_socket:connection(),
    %% The rows of its `token list'.
    tokens :: [map()]
}).

-define(DECLINED, "nothing was revoked; give these members another token first").

%% @doc Signs the revocation of a token, and hands it to a member if one is found.
-spec revoke_token(barrel_p2p_token:id(), Given :: map(), barrel_p2p_cli:options()) ->
    {ok | failed | no_node, map()} | {error, unicode:chardata()} | barrel_p2p_token:error().
revoke_token(Id, #{authority := Dir} = Given, Options) ->
    try
        #{authority := Authority, revoked := Earlier} = value(barrel_p2p_authority:show(Dir)),
        InFile = read_token_file(Given, Id, Authority),
        ok = maybe_use_own_token(Dir, Options),
        Member = find_member(Options),
        Rows = [Row || #{authority := Of} = Row <- tokens(Member), Of =:= Authority],
        Known = #{
            ids => InFile ++ [Listed || #{id := <<Listed/binary>>} <- Rows],
            statements => [Statement || #{statement := Statement} <- Rows]
        },
        case is_agreed([Id | Earlier], Member, Given, Options) of
            true -> deliver_signed(value(barrel_p2p_authority:revoke(Dir, Id, Known)), Member, Options);
            false -> {error, ?DECLINED}
        end
    catch
        throw:{error, _} = Error -> Error
    end.

%% @doc Hands a statement to a member.
-spec deliver_statement(Statement :: binary(), Given :: map(), barrel_p2p_cli:options()) ->
    {ok | failed, map()} | {error | unreachable, unicode:chardata()}.
deliver_statement(Statement, Given, Options) ->
    Member = find_member(Options),
    case is_agreed(statement_ids(Statement), Member, Given, Options) of
        true -> deliver(Statement, Member, Options);
        false -> {error, ?DECLINED}
    end.

%%%===================================================================
%%% Before the revocation
%%%===================================================================

value({ok, Value}) -> Value;
value({error, _} = Error) -> throw(Error).

read_token_file(#{token_file := File}, Id, Authority) ->
    case value(barrel_p2p_token:show({file, File})) of
        #{id := Id, authority := Authority} ->
            [Id];
        #{id := Id, authority := Other} ->
            throw({error, ["the token is of the authority ", Other, "; correct --authority"]});
        #{id := Other} ->
            throw({error, ["the file holds the token ", Other, "; correct the id or --token-file"]})
    end;
read_token_file(_Given, _Id, _Authority) ->
    [].

%% The tool needs no token of the user, which may be the one that is revoked.
maybe_use_own_token(Dir, #{node := Name} = Options) ->
    HasHost = Name =/= undefined andalso lists:member($@, Name),
    case HasHost orelse is_map_key(via, Options) orelse barrel_p2p_cli_client:has_token() of
        true ->
            Token = value(barrel_p2p_authority:create_for_tool(Dir, configured_contacts())),
            Variables = ["BARREL_P2P_TOKEN_FILE", "BARREL_P2P_REVOKED"],
            lists:foreach(fun os:unsetenv/1, Variables),
            true = os:putenv("BARREL_P2P_TOKEN", binary_to_list(Token)),
            ok;
        false ->
            ok
    end.

configured_contacts() ->
    case barrel_p2p_token:show(configured) of
        {ok, #{contacts := Contacts}} -> Contacts;
        {error, _} -> []
    end.

find_member(#{node := Name, timeout := Timeout} = Options) ->
    case barrel_p2p_cli_client:connect(Name, Options#{any_member => true}) of
        {ok, Connection, Node} ->
            case request(Connection, "token list", [], Timeout) of
                {ok, {ok, Rows}} -> #member{node = Node, connection = Connection, tokens = Rows};
                {ok, {error, _} = Error} -> Error;
                {error, _} -> {unreachable, "the node did not answer; name another one with --node"}
            end;
        {error, Why} ->
            {unreachable, Why}
    end.

request(Connection, Command, Arguments, Timeout) ->
    _ = barrel_p2p_admin_socket:send(Connection, {Command, Arguments, Timeout}),
    barrel_p2p_admin_socket:recv(Connection, 2 * Timeout).

tokens(#member{tokens = Rows}) -> Rows;
tokens({_Failure, _Why}) -> [].

%% The member reports an invalid statement. An escript without the library can only pass one on.
statement_ids(Statement) ->
    case barrel_p2p_cli_client:load_library() =:= ok andalso barrel_p2p_token:statement_ids(Statement) of
        {ok, Ids} -> Ids;
        _ -> []
    end.

%% Returns the members that use one of the tokens, and the other members.
split_members(Ids, Member) ->
    All = lists:sort([{Node, Id} || #{id := Id, members := Nodes} <- tokens(Member), Node <- Nodes]),
    Holders = [Node || {Node, Id} <- All, lists:member(Id, Ids)],
    {Holders, [Node || {Node, _} <- All] -- Holders}.

is_agreed(_Ids, _Member, #{yes := true}, _Options) ->
    true;
is_agreed(_Ids, _Member, _Given, #{json := true}) ->
    true;
is_agreed(Ids, Member, _Given, _Options) ->
    {Holders, Others} = split_members(Ids, Member),
    case Holders =/= [] andalso barrel_p2p_cli_stdio:is_terminal() of
        true ->
            barrel_p2p_cli_stdio:print_error([describe_effect(Holders, Others), names(Holders)]),
            barrel_p2p_cli_stdio:confirm("Revoke? This cannot be undone.");
        false ->
            true
    end.

describe_effect(_Holders, []) ->
    "this shuts out every member, so the whole cluster stops working: ";
describe_effect(Holders, Others) ->
    io_lib:format("this shuts out ~b of ~b members: ", [length(Holders), length(Holders ++ Others)]).

%%%===================================================================
%%% Delivering and reporting
%%%===================================================================

%% The member gets all revocations, because an earlier one may never have reached the cluster.
deliver_signed(#{id := Id, statement := Statement, revoked := All}, Member, Options) ->
    Signed = #{id => Id, statement => Statement, 'BARREL_P2P_REVOKED' => All},
    IsNamed = maps:get(node, Options) =/= undefined orelse is_map_key(via, Options),
    case deliver(All, Member, Options) of
        {Outcome, #{} = Report} ->
            {Outcome, maps:merge(maps:remove(ids, Report), Signed)};
        {Failure, Why} when Failure =:= error; is_record(Member, member) ->
            {failed, note_undelivered(Why, Signed)};
        {unreachable, Why} when IsNamed ->
            {no_node, note_undelivered(Why, Signed)};
        {unreachable, Why} ->
            {ok, note_undelivered(Why, Signed)}
    end.

deliver(Statement, #member{node = Node, connection = Used} = Member, #{timeout := Timeout}) ->
    case barrel_p2p_cli_client:reconnect(Used, Node, Timeout) of
        {ok, Connection, _} ->
            case request(Connection, "revoke", [Statement], Timeout) of
                {ok, {error, _} = Error} -> Error;
                {ok, {Outcome, Report}} -> {Outcome, note_if_all_removed(Member, Report)};
                {error, _} -> report_without_reply(statement_ids(Statement), Member)
            end;
        {error, Why} ->
            {unreachable, Why}
    end;
deliver(_Statement, {_Failure, _Why} = NoMember, _Options) ->
    NoMember.

%% A member that revokes its own token loses its link to the tool before it can reply. It has sent
%% the revocation over that link first, which confirms it.
report_without_reply(Ids, #member{node = Node} = Member) ->
    {Holders, Others} = split_members(Ids, Member),
    Report = #{ids => Ids, removed => Holders, confirmed => [Node], unconfirmed => Others},
    case {has_sent_own_revocation(Member), Others} of
        {true, []} ->
            {ok, note_if_all_removed(Member, Report)};
        {true, [Other | _]} ->
            Note = [
                names([Node]), " used the token and is shut out, so it gets no confirmations: "
                "repeat the command with --node ", names([Other])
            ],
            {failed, add_note(Note, Report)};
        {false, _} ->
            {unreachable, "the node did not answer, but may have applied it; check with token list"}
    end.

has_sent_own_revocation(#member{node = Node, connection = {process, _}} = Member) ->
    Received = maps:keys(barrel_p2p_token:statements()),
    {Holders, _} = split_members(Received, Member),
    lists:member(Node, Holders);
has_sent_own_revocation(_Member) ->
    false.

note_if_all_removed(Member, #{ids := Ids} = Report) ->
    case split_members(Ids, Member) of
        {[_ | _], []} ->
            Note = "every member is shut out: give each a new token, in its file or with a restart",
            add_note(Note, Report);
        _ ->
            Report
    end.

note_undelivered(Why, #{id := Id, statement := Statement} = Signed) ->
    case is_map_key(Id, barrel_p2p_token:statements()) of
        true ->
            add_note(["the node has the revocation, but has not reported on the others: ", Why], Signed);
        false ->
            Noted = add_note(["no member has confirmed the revocation: ", Why], Signed),
            add_note(["to put it into effect, run on any member: barrel_p2p revoke ", Statement], Noted)
    end.

add_note(Note, Report) ->
    Report#{notes => maps:get(notes, Report, []) ++ [unicode:characters_to_binary(Note)]}.

names(Nodes) ->
    lists:join(", ", [atom_to_list(Node) || Node <- Nodes]).
