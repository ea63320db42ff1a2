%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reads what the live page shows. Runs in the caller.
%%%
%%% All sources are local, so reading sends nothing to other nodes. Each list has a `total' and a limited number of `rows'.
%%% The result has no metadata of services, and no keys or values of maps.
-module(barrel_p2p_page_state).

%% API
-export([read/0, label/1]).

%% The graph draws these members, and has no room for more.
-define(MAX_MEMBERS, 200).
%% Rows of each other list.
-define(MAX_ROWS, 100).
%% The nodes that are named for one service.
-define(MAX_NODES, 3).
%% barrel_p2p_leader:list/0 decodes all names, so it is not called for a larger table of candidates.
-define(MAX_CANDIDATE_ROWS, 2000).
%% Any node name fits.
-define(MAX_LABEL_CHARS, 255).
%% A larger term is not formatted: a name may have 60 KiB, and printing an integer takes quadratic time.
-define(MAX_TERM_BYTES, 1024).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns the state as a term for {@link barrel_p2p_cli_show:json/1}. Byte counts are totals, and `clock_ms' is the
%% monotonic time from which the page computes rates.
-spec read() -> map().
read() ->
    Neighbours = maps:from_keys(barrel_p2p:active_view(), true),
    Channels = maps:from_keys(nodes(connected), true),
    %% after a simultaneous dial a peer briefly has two links
    Links = maps:from_list([{Name, Link} || #{name := Name, client := false, draining := false} = Link <- barrel_p2p_endpoint:links()]),
    #{
        node => label(node()),
        clock_ms => erlang:monotonic_time(millisecond),
        uptime_s => erlang:convert_time_unit(erlang:monotonic_time() - erlang:system_info(start_time), native, second),
        otp => list_to_binary(erlang:system_info(otp_release)),
        draining => barrel_p2p_drain_flag:is_set(),
        traffic => traffic(),
        neighbours => map_size(Neighbours),
        channels => map_size(Channels),
        members => members(Neighbours, Channels, Links),
        links => links(Links),
        services => services(),
        groups => groups(),
        maps => maps(),
        leaders => leaders()
    }.

%% @doc Formats any term as a short line of printable text.
-spec label(term()) -> binary().
label(Term) ->
    Text = unicode:characters_to_list(format(Term)),
    case length(Text) > ?MAX_LABEL_CHARS of
        true -> unicode:characters_to_binary([lists:sublist(Text, ?MAX_LABEL_CHARS), "..."]);
        false -> unicode:characters_to_binary(Text)
    end.

format(Term) ->
    case {erlang:external_size(Term), Term} of
        {Size, _} when Size =< ?MAX_TERM_BYTES; is_atom(Term) -> barrel_p2p_text:value(Term);
        {_, <<Start:?MAX_LABEL_CHARS/binary, _/binary>>} -> [barrel_p2p_text:line(Start), "..."];
        {_, _} when is_atom(element(1, Term)) -> ["{", barrel_p2p_text:term(element(1, Term)), ",...}"];
        {Size, _} -> io_lib:format("(a term of ~b bytes)", [Size])
    end.

%%%===================================================================
%%% Members and links
%%%===================================================================

traffic() ->
    case barrel_p2p_endpoint:info() of
        #{sent_bytes := Sent, received_bytes := Received} -> #{sent => Sent, received => Received};
        {error, closed} -> #{sent => 0, received => 0}
    end.

%% The rows are this node, then the members with a connection, then the others by name. Unreachable members have at
%% least a quarter of the rows if they need them.
members(Neighbours, Channels, Links) ->
    Own = {node(), #{status => up, addresses => own_addresses()}},
    {Up, Unreachable} = lists:partition(fun({_, #{status := Status}}) -> Status =:= up end, barrel_p2p_directory:rows()),
    Rank = fun(Node) ->
        {not is_map_key(Node, Neighbours), not is_map_key(Node, Channels), not is_map_key(atom_to_binary(Node), Links), Node}
    end,
    Ranked = [Row || {_, Row} <- lists:keysort(1, [{Rank(Node), Row} || {Node, _} = Row <- Up])],
    ShownUp = lists:sublist([Own | Ranked], ?MAX_MEMBERS - min(length(Unreachable), ?MAX_MEMBERS div 4)),
    Shown = lists:sublist(ShownUp ++ lists:keysort(1, Unreachable), ?MAX_MEMBERS),
    #{
        total => 1 + length(Up) + length(Unreachable),
        unreachable => length(Unreachable),
        rows => [
            #{
                name => label(Node),
                status => Status,
                address => first_address(Addresses),
                neighbour => is_map_key(Node, Neighbours),
                channel => is_map_key(Node, Channels),
                rtt_us => maps:get(rtt_us, maps:get(atom_to_binary(Node), Links, #{}), undefined)
            }
         || {Node, #{status := Status, addresses := Addresses}} <- Shown
        ]
    }.

own_addresses() ->
    case barrel_p2p:member_info(node()) of
        {ok, #{addresses := Addresses}} -> Addresses;
        {error, not_found} -> []
    end.

first_address([Address | _]) -> barrel_p2p_admin_text:address(Address);
first_address([]) -> undefined.

%% The rows are the links that have carried most.
links(Links) ->
    Ranked = lists:keysort(1, [{-(Sent + Received), Link} || #{sent_bytes := Sent, received_bytes := Received} = Link <- maps:values(Links)]),
    #{total => map_size(Links), rows => [link_row(Link) || {_, Link} <- lists:sublist(Ranked, ?MAX_ROWS)]}.

link_row(#{name := Name, sent_bytes := Sent, received_bytes := Received} = Link) ->
    (maps:with([rtt_us, sent_packets, lost_packets], Link))#{name => label(Name), sent => Sent, received => Received}.

%%%===================================================================
%%% Services, groups, maps and leaders
%%%===================================================================

services() ->
    #{names := Total} = barrel_p2p_services:stats(),
    Names = barrel_p2p_services:some_names(?MAX_ROWS),
    Rows = [
        #{name => label(Name), count => length(Pids), nodes => [label(node(Pid)) || Pid <- lists:sublist(Pids, ?MAX_NODES)]}
     || Name <- Names, [_ | _] = Pids <- [barrel_p2p_services:pids(Name)]
    ],
    #{total => Total, rows => Rows}.

groups() ->
    Scopes = [{Scope, Table} || {Scope, #{table := Table}} <- barrel_p2p_pg_scope:running()],
    #{total => lists:sum([table_size(Table) || {_, Table} <- Scopes]), rows => group_rows(Scopes, ?MAX_ROWS)}.

group_rows([{Scope, Table} | Scopes], Left) when Left > 0 ->
    Rows = [
        #{scope => label(Scope), name => label(Group), members => Members, local => Local, nodes => OtherNodes + min(Local, 1)}
     || {Group, Members, Local, OtherNodes} <- barrel_p2p_pg_table:sizes(Table, Left)
    ],
    Rows ++ group_rows(Scopes, Left - length(Rows));
group_rows(_Scopes, _Left) ->
    [].

maps() ->
    Maps = [
        {Name, Table, Persist}
     || Name <- barrel_p2p_map_sup:names(),
        {ok, #{table := Table, options := #{persist := Persist} = Options}} <- [barrel_p2p_map_sup:find(Name)],
        not is_map_key(internal, Options)
    ],
    Rows = [#{name => label(Name), entries => table_size(Table), persist => Persist} || {Name, Table, Persist} <- lists:sublist(Maps, ?MAX_ROWS)],
    #{total => length(Maps), rows => Rows}.

%% The total is `undefined' if there are too many candidates to list.
leaders() ->
    case table_size(barrel_p2p_candidates) > ?MAX_CANDIDATE_ROWS of
        true ->
            #{total => undefined, rows => []};
        false ->
            Elections = [Election || #{name := {ok, _}} = Election <- barrel_p2p_leader:list()],
            #{total => length(Elections), rows => [leader_row(Election) || Election <- lists:sublist(Elections, ?MAX_ROWS)]}
    end.

leader_row(#{name := {ok, Name}, leader := Leader, candidates := Candidates}) ->
    Node =
        case Leader of
            #{pid := Pid} -> label(node(Pid));
            undefined -> undefined
        end,
    #{name => label(Name), node => Node, candidates => length(Candidates)}.

%% A table may be deleted at any time.
table_size(Table) ->
    case ets:info(Table, size) of
        undefined -> 0;
        Size -> Size
    end.
