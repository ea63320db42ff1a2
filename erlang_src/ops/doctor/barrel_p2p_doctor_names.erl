%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reports `via' names that several nodes hold. Calls by such a name reach different processes.
-module(barrel_p2p_doctor_names).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).

-export_type([facts/0]).

-type facts() :: #{
    duplicates := [{barrel_p2p_services:name(), [node(), ...]}],
    name_conflict := keep | oldest | {module(), atom()}
}.

%% The names in one finding, and the nodes for each of them.
-define(MAX_SHOWN, 3).
%% A name can have 60 KiB.
-define(MAX_NAME_CHARS, 80).

%% @doc Collects the names. Those of a draining node conflict with none.
-spec facts() -> facts().
facts() ->
    Withdrawn = [node() || barrel_p2p_lifecycle:is_draining()],
    Duplicates = [
        {Name, lists:sort(Nodes)}
     || Name <- barrel_p2p_services:shared_names(),
        [_, _ | _] = Nodes <- [[node(Pid) || {_, Pid} <- barrel_p2p_services:holders(Name)] -- Withdrawn]
    ],
    #{duplicates => lists:sort(Duplicates), name_conflict => barrel_p2p_conflict_resolver:mode()}.

%% @doc Evaluates the facts.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(#{duplicates := []}) ->
    [];
findings(#{duplicates := Duplicates, name_conflict := Mode}) ->
    Shown = [{format_name(Name), lists:sublist(Nodes, ?MAX_SHOWN)} || {Name, Nodes} <- lists:sublist(Duplicates, ?MAX_SHOWN)],
    Examples = [[Name, " (", lists:join(", ", lists:map(fun barrel_p2p_text:value/1, Nodes)), ")"] || {Name, Nodes} <- Shown],
    [
        barrel_p2p_finding:new(
            duplicate_names,
            level(Mode),
            [
                io_lib:format("several nodes hold the same via name, so calls by it reach different processes; ~b in all, such as ", [
                    length(Duplicates)
                ]),
                lists:join(", ", Examples)
            ],
            remedy(Mode),
            #{count => length(Duplicates), examples => [#{name => Name, nodes => Nodes} || {Name, Nodes} <- Shown]}
        )
    ].

format_name(Name) ->
    Text = barrel_p2p_text:term(barrel_p2p_redact:term(Name), ?MAX_NAME_CHARS),
    unicode:characters_to_binary(lists:sublist(Text, ?MAX_NAME_CHARS)).

%% A function may keep both holders on purpose.
level({_Module, _Function}) -> notice;
level(_Mode) -> warning.

remedy(keep) ->
    "stop the extra processes. Or, on every node, call application:set_env(barrel_p2p, name_conflict, oldest) and then "
    "barrel_p2p:resolve_name_conflicts(), which ends the younger ones; put that key into the configuration too";
remedy(_Mode) ->
    "unless they are kept on purpose, give all nodes this node's name_conflict, and then call "
    "barrel_p2p:resolve_name_conflicts() on each; if names remain, the log of their nodes says why".
