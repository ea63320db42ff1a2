%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The help of the command-line tool. Pure, and part of the escript.
-module(barrel_p2p_cli_help).

%% API
-export([text/1, usage/1, option/1, placeholder/1]).

-define(NAME_WIDTH, 21).

%% @doc Describes the commands that start with `Prefix'. If it is empty or unknown, lists all in brief.
-spec text(Prefix :: string()) -> unicode:chardata().
text("") ->
    [
        "usage: barrel_p2p COMMAND [ARGUMENT...] [OPTION...]\n",
        "barrel_p2p COMMAND --help shows its arguments, and an example\n\n",
        lists:map(fun list_group/1, groups()),
        common_options()
    ];
text(Prefix) ->
    case [Entry || {_, Entries} <- groups(), {Name, _} = Entry <- Entries, lists:prefix(Prefix, Name)] of
        [] -> text("");
        Matching -> [lists:map(fun describe_command/1, Matching), common_options()]
    end.

%% @doc Formats the arguments and options of a command, each after a space.
-spec usage(Specs :: list()) -> unicode:chardata().
usage(Specs) ->
    [[" ", format_spec(Spec)] || Spec <- Specs].

%% @doc Returns an option as the user types it.
-spec option(barrel_p2p_admin_commands:option()) -> string().
option({_Kind, Key}) ->
    "--" ++ lists:flatten(string:replace(atom_to_list(Key), "_", "-", all)).

%% @doc Returns the word that stands for a value of this type.
-spec placeholder(atom()) -> unicode:chardata().
placeholder(number) -> "N";
placeholder(contacts) -> "CONTACT";
placeholder(Type) -> string:uppercase(atom_to_list(Type)).

format_spec({optional, Type}) -> ["[", placeholder(Type), "]"];
format_spec({required, Option}) -> format_option(Option);
format_spec({contacts, _} = Option) -> ["[", format_option(Option), "]..."];
format_spec({_, _} = Option) -> ["[", format_option(Option), "]"];
format_spec(Type) -> placeholder(Type).

format_option({flag, _} = Option) -> option(Option);
format_option({Kind, _} = Option) -> [option(Option), " ", placeholder(Kind)].

list_group({Title, Entries}) ->
    Commands = [find_command(Name) || {Name, _Example} <- Entries],
    [Title, "\n", [row(Name, Help) || {Name, _, _, _, Help} <- Commands], "\n"].

describe_command({Name, Example}) ->
    {Name, Specs, _, _, Help} = find_command(Name),
    [
        ["usage: barrel_p2p ", Name, usage(Specs), "\n  ", Help, "\n"],
        lists:map(fun describe_spec/1, Specs),
        ["example: barrel_p2p ", string:trim([Name, " ", Example]), "\n\n"]
    ].

describe_spec({optional, _Argument}) -> [];
describe_spec({required, Option}) -> describe_spec(Option);
describe_spec({_, Key} = Option) -> row(format_option(Option), explain(Key));
describe_spec(_Argument) -> [].

find_command(Name) ->
    lists:keyfind(Name, 1, barrel_p2p_admin_commands:table()).

row(Name, Help) ->
    ["  ", string:pad(Name, ?NAME_WIDTH), Help, "\n"].

%%%===================================================================
%%% Texts
%%%===================================================================

%% Each command has the arguments of its example.
groups() ->
    [
        {"Every day", [
            {"doctor", ""},
            {"status", "--json"},
            {"members", ""},
            {"ready", ""},
            {"drain", "--timeout 90s"},
            {"undrain", ""},
            {"remsh", "my_app@web2"}
        ]},
        {"Set up", [
            {"install", "--dry-run"},
            {"authority init", "~/my_app.authority"},
            {"token create",
                "--authority ~/my_app.authority --cluster production --contact web1,web2,web3"},
            {"token show", "<~/my_app.token"},
            {"token list", "--authority ~/my_app.authority"},
            {"token revoke", "04dafa3d62e53f27 --authority ~/my_app.authority"},
            {"revoke", "\"$STATEMENT\" --yes"}
        ]},
        {"Entities and jobs", [
            {"entities", ""},
            {"losses", ""},
            {"failing", ""},
            {"queues", ""},
            {"jobs", "--queue mail --state retrying"},
            {"jobs schedules", ""},
            {"jobs retry", "mail --set-aside"},
            {"jobs cancel", "mail welcome"},
            {"reminders", "--limit 50"}
        ]},
        {"Look at the cluster", [
            {"services", "cashier"},
            {"groups", "lobby"},
            {"leaders", ""},
            {"rings", ""},
            {"maps", ""},
            {"streams", "my_app@web2"},
            {"views", ""},
            {"metrics", ""},
            {"monitor", ""}
        ]},
        {"Reach another node", [
            {"ping", "my_app@web2"},
            {"reachability", "my_app@web2"},
            {"rpc", "my_app@web2 lists seq '[1,3]'"},
            {"migrate", "my_app@web2"}
        ]},
        {"Add and remove members", [
            {"join", "my_app@web1 192.0.2.11:9100"},
            {"leave", ""},
            {"forget", "my_app@web3"},
            {"force-start", ""}
        ]},
        {"Raft groups", [
            {"raft", ""},
            {"raft add", "shop my_app@web4"},
            {"raft remove", "shop my_app@web1"},
            {"raft backup", "shop /var/backups/shop.raft"},
            {"raft restore", "shop /var/backups/shop.raft"},
            {"raft recover", "shop"},
            {"raft drop", "shop carts"}
        ]},
        {"Keys, in a cluster without tokens", [
            {"identity show", ""},
            {"identity rotate", ""},
            {"trust list", ""},
            {"trust add", "my_app@web2 node.pub"},
            {"trust accept", "my_app@web2 node.pub --all"},
            {"trust remove", "my_app@web2"},
            {"trust prune", "--days 90 --dry-run"}
        ]}
    ].

explain(all) -> "on every member";
explain(authority) -> "the directory that authority init has made";
explain(client) -> "admit only tools and shells";
explain(cluster) -> "the name of the cluster, which keeps staging from joining production";
explain(contact) -> "host names or addresses of three machines, separated by commas";
explain(cookie_file) -> "keep the cookie of an existing cluster";
explain(days) -> "the days for which a node must have been away";
explain(details) -> "also show keys, names and errors, which may be data of your users";
explain(discard_state) -> "accept the loss of states that no other node can take";
explain(dry_run) -> "only show what would change";
explain(fingerprint) -> "KEY is the fingerprint of a node that was recently refused";
explain(force) -> "accept the risk that the command names without this option";
explain(label) -> "up to 48 bytes for lists and logs, which every member can read";
explain(limit) -> "the number of rows, up to 1000";
explain(name) -> "the node names that may use the token, such as 'web-*@*'";
explain(queue) -> "only the jobs of this queue";
explain(set_aside) -> "those that have reached max_attempts";
explain(state) -> "only the jobs in this state";
explain(token_file) -> "a file with that token, if the authority has no record of it";
explain(ttl) -> "the lifetime, such as 90d; by default the token never expires";
explain(unreachable) -> "all members that this node cannot reach";
explain(yes) -> "do not ask for confirmation".

common_options() ->
    [
        "Options of all commands\n",
        row("--node, -n NAME", "the node to use if several run: name@host, or name"),
        row("", "with BARREL_P2P_TOKEN also a node elsewhere: name@host[:port]"),
        row("--via tcp:HOST:PORT", "reach the node through the tcp_port of a member, or a forwarded port;"),
        row("", "needs BARREL_P2P_TOKEN, RELEASE_COOKIE or ~/.erlang.cookie"),
        row("--json", "print the result as JSON"),
        row("--erlang", "use Erlang syntax also on a node with Elixir"),
        row("--timeout TIME", "how long to wait for other nodes: 90, 90s or 5m (default 10s)"),
        row("--key-dir DIR", "remsh, --via: the key to authenticate with, if trust is strict"),
        row("--help", "print this help; also works after a command"),
        row("--version", "print the version of this tool"),
        "\nexit code: 0 success; 1 negative result or error; 2 wrong usage; 3 node not reachable\n"
    ].
