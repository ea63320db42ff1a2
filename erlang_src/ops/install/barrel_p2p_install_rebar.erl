%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The steps of {@link barrel_p2p_install} for a rebar3 project.
%%%
%%% A section is the list of relx options at the top of `rebar.config', or that of one profile.
-module(barrel_p2p_install_rebar).

%% API
-export([plan/1]).

-record(section, {
    path :: [atom(), ...],
    %% With the inherited options, and in reverse order, because the last one counts in relx.
    options :: [term()]
}).
-record(app, {name :: atom(), file :: file:filename(), keys :: [term()]}).

-define(DEPENDENCY,
    "{barrel_p2p, {git, \"https://github.com/barrel-p2p/barrel_p2p\", {branch, \"main\"}}}"
).
%% relx has a variable with the directory of each application of the release.
-define(SCRIPTS, "{{barrel_p2p}}/priv/relx/").
-define(DEFAULT_VM_ARGS, "config/vm.args").
-define(DEFAULT_SYS_CONFIGS, ["config/sys.config", "config/sys.config.src"]).

%% @doc Returns the steps for the project in `Dir'.
-spec plan(file:filename()) -> {ok, [barrel_p2p_install:step()]} | {error, unicode:chardata()}.
plan(Dir) ->
    Apps = read_apps(Dir),
    case {lists:keymember(barrel_p2p, #app.name, Apps), consult(Dir, "rebar.config")} of
        {true, _} ->
            {error, "this is barrel_p2p itself; run this in the root of your own project"};
        {false, {ok, Config}} ->
            case find_obstacle(Dir, Config, Apps) of
                none -> {ok, steps(Dir, Config, Apps)};
                Obstacle -> {ok, manual_steps(Dir, Obstacle)}
            end;
        {false, {error, Reason}} ->
            {error, ["rebar.config: ", file:format_error(Reason), "; correct that first"]}
    end.

find_obstacle(Dir, Config, Apps) ->
    Sections = sections(Config),
    Options = all_options(Sections),
    Obstacles = [
        {mentions(Dir, "relx.config", "release"), "the release is in relx.config"},
        {mentions(Dir, "rebar.config.script", "relx"), "a script computes the release"},
        {lists:any(fun has_own_options/1, Options), "a release has its own options"},
        {lists:member({vm_args, false}, Options), "the release has no vm.args"},
        {is_only_in_profile(Config), "only the release of a profile has the dependency"},
        {releases(Sections) =:= [] andalso length(Apps) =/= 1, "there is no release yet"}
    ],
    proplists:get_value(true, Obstacles, none).

is_only_in_profile(Config) ->
    Profiles = [Profile || {_Name, Profile} <- list(profiles, Config)],
    not has_dependency(Config) andalso lists:any(fun has_dependency/1, Profiles).

has_dependency(Config) ->
    lists:member(barrel_p2p, names(list(deps, Config))).

has_own_options({release, _Name, _Goals, [_ | _]}) -> true;
has_own_options(_Option) -> false.

manual_steps(Dir, Obstacle) ->
    Overlays = [
        [overlay("barrel_p2p"), ","],
        [overlay("erl_call"), "  % if it includes ERTS"],
        [overlay("start"), "  % if it does not"]
    ],
    Flags = barrel_p2p_install_flags:node_flags(Dir, ?DEFAULT_SYS_CONFIGS),
    Cookie = ["-setcookie ", barrel_p2p_install_cookie:random()],
    Modes = [barrel_p2p_install_mode:step(Mode, unknown) || Mode <- [production, development]],
    [
        {manual, "rebar.config", [Obstacle, "; add these overlays to it"], Overlays},
        manual_application_step(),
        {manual, "vm.args", "remove every -proto_dist and -setcookie, and add these lines", [Cookie | Flags]}
        | barrel_p2p_install_mode:steps(Dir, rebar3, Modes)
    ].

manual_application_step() ->
    {manual, "rebar.config", "list this first in the applications of the release", ["barrel_p2p"]}.

steps(Dir, Config, Apps) ->
    Added = new_release(sections(Config), Apps),
    Sections = sections([{relx, list(relx, Config) ++ Added} | Config]),
    Release = [{[relx], format_option(Option)} || Option <- Added],
    Additions = dependency(Dir, Config) ++ Release ++ overlays(Sections),
    [barrel_p2p_install_terms:step("rebar.config", Additions)] ++
        application_steps(Sections, Apps) ++
        vm_args_steps(Dir, Sections) ++
        mode_steps(Dir, Config, Sections) ++
        runner_steps(Dir, Config, Sections).

%%%===================================================================
%%% rebar.config
%%%===================================================================

dependency(Dir, Config) ->
    case has_dependency(Config) orelse mentions(Dir, "{apps,lib}/*/rebar.config", "barrel_p2p") of
        true -> [];
        false -> [{[deps], ?DEPENDENCY}]
    end.

new_release([#section{options = Options} | _] = Sections, Apps) ->
    case {releases(Sections), Apps} of
        {[], [#app{name = Name, keys = Keys}]} ->
            Release = {release, {Name, proplists:get_value(vsn, Keys, "0.1.0")}, [Name]},
            case Options of
                [] -> [Release, {mode, prod}];
                _ -> [Release]
            end;
        _ ->
            []
    end.

format_option({release, {Name, Version}, Goals}) ->
    Text = io_lib:format("{release, {~tw, ~0tp}, ~tw}", [Name, Version, Goals]),
    unicode:characters_to_binary(Text);
format_option({mode, prod}) ->
    "{mode, prod}".

%% In a release without ERTS, the overlay of `erl_call' would create a directory that the start
%% script takes for ERTS. Profiles inherit the overlays of the top section.
overlays([Top | _] = Sections) ->
    Wanted = [{Top, "barrel_p2p"} | [{Section, "erl_call"} || Section <- with_erl_call(Sections)]],
    [
        {Path ++ [overlay], overlay(Script)}
     || {#section{path = Path, options = Options}, Script} <- Wanted,
        overlay_sources(Script, Options) =:= []
    ] ++ start_overlay(Sections).

start_overlay(Sections) ->
    case lists:all(fun includes_erts/1, Sections) orelse has_own_start_script(Sections) of
        true -> [];
        false -> [{[relx, overlay], overlay("start")}]
    end.

has_own_start_script(Sections) ->
    lists:member({generate_start_script, false}, all_options(Sections)) orelse
        start_scripts(Sections) =/= [].

start_scripts(Sections) ->
    Options = all_options(Sections),
    Names = [atom_to_list(Name) || {Name, _Goals} <- releases(Sections)],
    Targets = ["{{release_name}}", "{{ release_name }}" | Names],
    lists:usort(lists:append([overlay_sources(Target, Options) || Target <- Targets])).

with_erl_call([Top | Profiles] = Sections) ->
    case lists:all(fun includes_erts/1, Sections) of
        true -> [Top];
        false -> lists:filter(fun includes_erts/1, Profiles)
    end.

%% With a directory as the target, relx ignores a missing source, and packs that directory twice.
overlay("start") -> "{template, \"" ?SCRIPTS "start\", \"bin/{{release_name}}\"}";
overlay("barrel_p2p") -> "{copy, \"" ?SCRIPTS "barrel_p2p\", \"bin/barrel_p2p\"}";
overlay("erl_call") -> "{copy, \"" ?SCRIPTS "erl_call\", \"erts-{{erts_vsn}}/bin/erl_call\"}".

%% The files that overlays put into the release under this name.
overlay_sources(Name, Options) ->
    [From || {overlay, All} <- Options, {_, From, [_ | _] = To} <- All, target(From, To) =:= Name].

target(From, To) ->
    case lists:last(To) of
        $/ -> filename:basename(From);
        _ -> filename:basename(To)
    end.

includes_erts(#section{options = Options}) ->
    lists:foldr(fun includes_erts/2, false, Options).

includes_erts({include_erts, Value}, _Before) -> Value =/= false;
includes_erts({mode, Mode}, _Before) -> Mode =:= prod;
includes_erts({dev_mode, true}, _Before) -> false;
includes_erts(_Option, Before) -> Before.

%%%===================================================================
%%% Applications and flags
%%%===================================================================

application_steps(Sections, Apps) ->
    Goals = lists:append([names(Listed) || {_Name, Listed} <- releases(Sections)]),
    Released = [App || #app{name = Name} = App <- Apps, lists:member(Name, Goals)],
    case {lists:member(barrel_p2p, Goals), Released} of
        {true, _} -> [];
        {false, []} -> [manual_application_step()];
        {false, _} -> lists:map(fun application_step/1, Released)
    end.

application_step(#app{file = File, keys = Keys}) ->
    case lists:member(barrel_p2p, list(applications, Keys)) of
        true -> barrel_p2p_install_terms:step(File, []);
        false -> barrel_p2p_install_terms:step(File, [{[application, applications], "barrel_p2p"}])
    end.

vm_args_steps(Dir, Sections) ->
    [{Name, _} | _] = releases(Sections),
    Files = [
        {vm_args_file(Dir, Section), sys_config_files(Section)}
     || Section <- Sections, releases([Section]) =/= []
    ],
    Names = lists:sort(proplists:get_keys(Files)),
    [vm_args_step(Dir, Name, File, proplists:append_values(File, Files)) || File <- Names] ++
        [line_end_advice(File) || File <- Names, has_crlf(Dir, File)].

has_crlf(Dir, File) ->
    case barrel_p2p_install_files:read_text(Dir, File) of
        {ok, Text} -> binary:match(Text, <<"\r\n">>) =/= nomatch;
        {error, _} -> false
    end.

line_end_advice(File) ->
    Text =
        ": the start script of relx takes the CR of a CRLF for a part of the flag. Convert the line "
        "ends to LF before you build the release",
    {advice, [File, Text], []}.

vm_args_step(Dir, Name, File, ConfigFiles) ->
    Flags = barrel_p2p_install_flags:node_flags(Dir, ConfigFiles),
    Edit = fun
        (<<>>) -> barrel_p2p_install_flags:add(Flags, new_vm_args(Name));
        (Text) -> barrel_p2p_install_flags:add(Flags, Text)
    end,
    case File =:= ?DEFAULT_VM_ARGS orelse filelib:is_regular(filename:join(Dir, File)) of
        true -> {edit, File, Edit};
        false -> {manual, File, "there is no such file; add these lines to its source", Flags}
    end.

mode_steps(Dir, Config, Sections) ->
    Files =
        case lacks_cuttlefish_flags(Dir, Config) of
            true -> [unknown];
            false -> [find_sys_config(Dir, Section) || Section <- Sections, releases([Section]) =/= []]
        end,
    Production = [barrel_p2p_install_mode:step(production, File) || File <- lists:usort(Files)],
    Development = barrel_p2p_install_shells:steps(Config, Files),
    barrel_p2p_install_mode:steps(Dir, rebar3, Production ++ Development).

%% relx finds the default files without an option, and prefers the template.
find_sys_config(Dir, #section{options = Options} = Section) ->
    Candidates = sys_config_files(Section),
    Existing = [File || File <- Candidates, filelib:is_regular(filename:join(Dir, File))],
    IsDisabled = proplists:get_value(sys_config, Options) =:= false,
    case {Candidates, lists:reverse(Existing)} of
        {?DEFAULT_SYS_CONFIGS, _} when IsDisabled -> unknown;
        {?DEFAULT_SYS_CONFIGS, []} -> "config/sys.config";
        {_, []} -> unknown;
        {_, ["./" ++ File | _]} -> File;
        {_, [File | _]} -> File
    end.

runner_steps(Dir, Config, Sections) ->
    Flags = barrel_p2p_install_flags:node_flags(Dir, ?DEFAULT_SYS_CONFIGS),
    Unread = "the start script may not read vm.args; pass that with -args_file, or add these flags",
    Generated = "cuttlefish generates the flags of the node; add these to a schema, as vm_args",
    Scripts = start_scripts(Sections),
    case {lacks_cuttlefish_flags(Dir, Config), has_own_start_script(Sections), Scripts} of
        {true, _, _} -> [{manual, "rebar.config", Generated, Flags}];
        {false, true, []} -> [{manual, "rebar.config", Unread, Flags}];
        _ -> [{manual, File, Unread, Flags} || File <- Scripts, not passes_flags(Dir, File)]
    end.

lacks_cuttlefish_flags(Dir, Config) ->
    Used = names(list(deps, Config) ++ list(plugins, Config) ++ list(project_plugins, Config)),
    Generators = [cuttlefish, rebar3_cuttlefish, rebar3_scuttler],
    lists:any(fun(Name) -> lists:member(Name, Used) end, Generators) andalso
        not mentions(Dir, "{apps,priv,config,rel}/**/*.schema", "barrel_p2p_epmd").

passes_flags(_Dir, ?SCRIPTS "start") ->
    true;
passes_flags(Dir, Script) ->
    case file:read_file(filename:join(Dir, Script)) of
        {ok, Text} -> re:run(Text, "^[^#\\n]*(vm\\.args|barrel_p2p_epmd)", [multiline]) =/= nomatch;
        {error, _} -> false
    end.

sys_config_files(#section{options = Options}) ->
    Candidates = lists:append([
        [File || {sys_config_src, [_ | _] = File} <- Options],
        overlay_sources("sys.config", Options),
        [File || {sys_config, [_ | _] = File} <- Options]
    ]),
    case Candidates of
        [First | _] -> [First];
        [] -> ?DEFAULT_SYS_CONFIGS
    end.

%% In the order in which relx prefers them.
vm_args_file(Dir, #section{options = Options}) ->
    Candidates = lists:append([
        [File || {vm_args_src, [_ | _] = File} <- Options],
        overlay_sources("vm.args", Options),
        [File || {vm_args, [_ | _] = File} <- Options],
        filelib:wildcard(?DEFAULT_VM_ARGS ".src", Dir)
    ]),
    case Candidates of
        ["./" ++ First | _] -> First;
        [First | _] -> First;
        [] -> ?DEFAULT_VM_ARGS
    end.

%% The flags that relx generates, but with a cookie that cannot be guessed. The start script needs a
%% cookie, and a token replaces it.
new_vm_args(Name) ->
    iolist_to_binary([
        ["-sname ", atom_to_binary(Name), "\n"],
        ["-setcookie ", barrel_p2p_install_cookie:random(), "\n"],
        "+C multi_time_warp\n"
    ]).

%%%===================================================================
%%% Reading the project
%%%===================================================================

sections(Config) ->
    Top = lists:reverse(list(relx, Config)),
    Profiles = [
        #section{path = [profiles, Name, relx], options = lists:reverse(list(relx, Profile), Top)}
     || {Name, Profile} <- list(profiles, Config), list(relx, Profile) =/= []
    ],
    [#section{path = [relx], options = Top} | Profiles].

all_options(Sections) ->
    lists:append([Options || #section{options = Options} <- Sections]).

releases(Sections) ->
    [
        {element(1, element(2, Release)), element(3, Release)}
     || Release <- proplists:lookup_all(release, all_options(Sections))
    ].

read_apps(Dir) ->
    Files = filelib:wildcard("*src/*.app.src", Dir) ++
        filelib:wildcard("{apps,lib}/*/src/*.app.src", Dir),
    lists:flatmap(fun(File) -> read_app(Dir, File) end, Files).

read_app(Dir, File) ->
    case consult(Dir, File) of
        {ok, [{application, Name, Keys}]} -> [#app{name = Name, file = File, keys = Keys}];
        _ -> []
    end.

consult(Dir, File) ->
    case barrel_p2p_install_files:read_text(Dir, File) of
        {ok, Text} -> barrel_p2p_install_terms:consult(Text);
        {error, _} = Error -> Error
    end.

mentions(Dir, Pattern, Word) ->
    Read = [barrel_p2p_install_files:read_text(Dir, File) || File <- filelib:wildcard(Pattern, Dir)],
    re:run([Text || {ok, Text} <- Read], ["^[^%\\n]*", Word], [multiline]) =/= nomatch.

%% Dependencies and the goals of a release are names, or tuples that begin with a name.
names(Entries) ->
    proplists:get_keys(Entries).

list(Key, Options) ->
    case lists:keyfind(Key, 1, Options) of
        {Key, List} when is_list(List) -> List;
        _ -> []
    end.
