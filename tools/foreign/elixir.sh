#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# integrations/elixir, the Elixir blocks of the manual, and examples/elixir: its tests, its release and `iex -S mix'.
# FOREIGN_CALLS sets the number of `rpc' calls that must leave no file.
. "$(dirname -- "$0")/common.sh"

node=my_app@$address
release=$work/release
my_app=$release/bin/my_app
export MIX_REBAR3=$FOREIGN_REBAR3 PATH=${FOREIGN_ELIXIR:-$debian/usr/lib/elixir/bin}:$PATH
export RELEASE_DISTRIBUTION=name RELEASE_NODE=$node
origin=https://github.com/barrel-p2p/barrel_p2p
guide=docs/how-to/elixir.md
tutorial=docs/tutorials/elixir-application.md

# copy_project DIRECTORY NAME: leaves out what a build in the checkout has made.
copy_project() {
    mkdir -p "$2"
    tar -C "$root/$1" -c --exclude _build --exclude deps --exclude data --exclude mix.lock . | tar -C "$2" -x
}

# The projects run unchanged, because git takes their dependencies from $work/repository.
prepare_projects() {
    copy_project integrations/elixir repository/integrations/elixir
    make_repository
    git config --global "url.file://$work/repository.insteadOf" $origin
    copy_project integrations/elixir integration
    mkfifo started
    echo "-eval 'file:write_file(\"$work/started\", \"\\n\")'" >started.args
}

# passes_its_tests DIRECTORY
passes_its_tests() {
    cd "$1"
    mix format --check-formatted
    mix deps.get
    MIX_ENV=test mix compile --warnings-as-errors
    mix test --warnings-as-errors
}

# A new project with the two dependencies of the guide. It has no Phoenix, DNSCluster or libcluster.
integration_is_a_dependency() {
    local dependencies
    dependencies="$(sample README.md '{:barrel_p2p,'), $(sample $guide '{:barrel_p2p_elixir,')"
    mkdir dependent
    cd dependent
    # `sample' fills in the address of the repository, which must equal that in the integration's mix.exs.
    cat >mix.exs <<EOF
defmodule Dependent do
  use Mix.Project
  def project, do: [app: :dependent, version: "0.1.0", deps: [
    ${dependencies//"file://$work/repository"/$origin}
  ]]
end
EOF
    mix deps.get
    exits 0 mix run -e 'IO.inspect(BarrelP2P.PubSub.node_name(:adapter))'
    output_has :nonode@nohost
    output_lacks warning
}

# page_is_right PAGE: on a node of its own, with the integration and its stand-in for Phoenix.PubSub.
page_is_right() {
    cd "$(mktemp -d)"
    ERL_LIBS=$work/integration/_build/test/lib elixir --erl "-args_file $library/barrel_p2p/priv/barrel_p2p_drop_in.args" --sname page \
        "$root/tools/foreign/elixir_docs.exs" "$root/$1" "$root/examples/elixir"
    rm -r "$PWD"
}

# Writes the project as the reader does. The later checks use it, with the further tests of the example.
tutorial_gives_the_example() {
    local file
    runs 'mix new'
    sed -i '/^  defp deps do/,$d' mix.exs
    { sample $tutorial '# mix.exs' && echo end; } | sed "s|file://$work/repository|$origin|" >>mix.exs
    sample README.md '{:barrel_p2p,' | sed "s|file://$work/repository|$origin|" | grep -Ff - mix.exs
    runs 'mix barrel_p2p.install'
    for file in $(cd "$root/examples/elixir" && find lib -type f); do sample $tutorial "# $file" >"$file"; done
    for file in lib/my_app rel config; do
        diff -r --ignore-matching-lines '^# \(SPDX\|lib/\)' "$root/examples/elixir/$file" "$file"
    done
    copy_project examples/elixir .
}

# The example has no runtime.exs. This one tests the settings that come after the boot, on a node without a token,
# a directory or a mode.
build_release() {
    cat >config/runtime.exs <<EOF
import Config

unless System.get_env("BARREL_P2P_NODE_DIR"), do: config(:barrel_p2p, mode: nil, min_members: :majority)

if mode = System.get_env("TRUST_MODE") do
  config :barrel_p2p, cluster_secret: "$secret", auth_trust_mode: String.to_atom(mode), listen_port: 9200
end
EOF
    MIX_ENV=prod mix compile --warnings-as-errors
    MIX_ENV=prod mix release --path "$release"
    { cat rel/remote.vm.args.eex && echo "-config $work/remote"; } >"$work/remote.args"
    sample docs/how-to/authentication.md '[{barrel_p2p, [{cluster_secret' >"$work/remote.config"
}

# start_node COMMAND TRUST_MODE: returns when the applications of the release have started.
start_node() {
    exec 4<>"$work/started"
    ERL_AFLAGS="-args_file $work/started.args" TRUST_MODE=$2 "$my_app" "$1" >"$work/node.output" 2>&1 &
    read -r -t $deadline -u 4
}

stops() {
    local pid
    pid=$("$my_app" pid)
    kill -0 "$pid"
    prints "" "$my_app" stop
    await_exit "$pid"
}

# evaluates EXPRESSION RESULT
evaluates() {
    prints "$2" "$my_app" rpc "IO.inspect($1)"
}

rpc_is_refused() {
    exits 1 "$my_app" rpc 1
    output_has "RPC failed"
}

# use_remote_args_without FLAG
use_remote_args_without() {
    grep -v "^$1" "$work/remote.args" >"$work/other.args"
    export RELEASE_REMOTE_VM_ARGS=$work/other.args
}

rpc_needs_the_secret() {
    use_remote_args_without -config
    rpc_is_refused
}

needs_only_the_token() {
    local tool pid
    tool=$(echo "$release"/lib/barrel_p2p-*/priv/bin/barrel_p2p)
    "$tool" authority init "$work/own_authority"
    BARREL_P2P_TOKEN=$("$tool" token create --authority "$work/own_authority" --cluster test --name 'my_app@*')
    export BARREL_P2P_TOKEN
    exec 4<>"$work/started"
    ERL_AFLAGS="-args_file $work/started.args" read_only "$my_app" start >"$work/node.output" 2>&1 &
    pid=$!
    read -r -t $deadline -u 4
    prints "[:\"$node\"]" read_only "$my_app" rpc 'IO.inspect(:barrel_p2p.members())'
    exits 0 read_only "$tool" token list
    output_has "$node"
    read_only "$my_app" stop
    wait "$pid"
}

# Without `-dist_listen false' each call is a node with a new name.
calls_leave_nothing() {
    use_remote_args_without -dist_listen
    for _ in $(seq "${FOREIGN_CALLS:-5}"); do evaluates 1 1; done
    only_the_node_has_keys "$release"
}

tool_works_in_dependency() {
    for directory in deps _build/prod/lib; do
        exits 0 "$directory/barrel_p2p/priv/bin/barrel_p2p" status
        output_has "$node"
    done
}

strict_refuses_a_client() {
    rpc_is_refused
    prints strict "$release"/lib/barrel_p2p-*/priv/bin/barrel_p2p_call "$node" barrel_p2p_dist_keys get_trust_mode
}

strict_admits_a_placed_key() {
    cd "$release"
    sample docs/how-to/authentication.md 'barrel_p2p_gen_cert /etc/my_app' | sh -e
    sample docs/how-to/authentication.md '{auth_key_dir, "/etc/my_app' >"$work/remote.config"
    evaluates ':barrel_p2p_dist_keys.get_trust_mode()' :strict
}

shell_starts_cleanly() {
    in_terminal "$1" ")1> " 'IO.puts(inspect(:barrel_p2p_dist.listen_port()))' "{:ok, 9100}"
    output_lacks "CLEAR TEXT" "[error]" native_not_loaded
}

# await_on NODE CONDITION: the reader of the tutorial waits here.
await_on() {
    prints :ok "$1" rpc "IO.inspect(:barrel_p2p_test_node.await(fn -> $2 end, ${deadline}_000))"
}

# runs TEXT: runs that block of the tutorial in this shell.
runs() {
    local block
    block=$(sample $tutorial "$1")
    eval "$block"
}

# starts TEXT NODE...: runs that block, and returns when the applications of its nodes have started.
starts() {
    ERL_AFLAGS="-args_file $work/started.args" runs "$1"
    for _ in "${@:2}"; do read -r -t $deadline -u 4; done
}

# replays TEXT [CODE]: each command in that block of the tutorial ends with the code, and prints the
# lines below it. `...' stands for the rest of the output.
replays() {
    local block step command expected
    block=$'\n'$(sample $tutorial "$1")
    while [ -n "$block" ]; do
        block=${block#$'\n$ '}
        step=${block%%$'\n$ '*}
        block=${block#"$step"}
        command=$(head -n 1 <<<"$step")
        expected=$(tail -n +2 <<<"$step")
        exits "${2:-0}" eval "$command </dev/null"
        case $expected in
            *...) output_has "${expected%...}" ;;
            *) [ "$output" = "$expected" ] || { echo "expected: $expected" && false; } ;;
        esac
    done
}

follows_the_tutorial() {
    local ring='length(:barrel_p2p_shard.owners(MyApp.Cart, 1, 3)) == 3' name pid
    local singleton='match?([%{candidates: [_, _, _]}], :barrel_p2p_leader.list())'
    local ready='length(Node.list()) == 2 and :barrel_p2p.ready() == :ok'
    unset RELEASE_DISTRIBUTION RELEASE_NODE
    rm config/runtime.exs
    runs 'mix release'
    runs 'mkdir ../shop'
    runs 'token create'
    exec 4<>"$work/started"
    starts 'a daemon' a
    replays 'ready    false' 1
    starts 'b daemon' b c
    for name in a b c; do await_on $name "$ring and $singleton and $ready"; done
    replays 'Node.list()'
    replays 'MyApp.Prices.put'
    replays 'MyApp.Cart.checkout'
    in_terminal "RELEASE_NODE=b@127.0.0.1 my_app remote" "(b@127.0.0.1)1> " 'MyApp.Sales.total() + 1000' 1450
    pid=$(a pid)
    replays 'barrel_p2p drain'
    await_exit "$pid"
    await_on b 'MyApp.Prices.fetch("tea") == {:ok, 450}'
    replays 'MyApp.Report.request'
    for name in b c; do
        pid=$($name pid)
        $name stop
        await_exit "$pid"
    done
}

require "the projects are copied" prepare_projects
check "the scripts are formatted" mix format --check-formatted "$root"/tools/foreign/*.exs
require "the modules of the integration pass their tests" passes_its_tests integration
check "the integration compiles as a git dependency, without Phoenix" integration_is_a_dependency
# raft_release.sh runs the page that needs ra.
pages=$(cd "$root" && grep -rlE --include '*.md' --exclude entities-in-raft.md '^ *```(elixir|eex)' README.md docs | sort)
for page in $pages; do check "the Elixir blocks of $page" page_is_right "$page"; done

require "the tutorial and the installer give the example" tutorial_gives_the_example
check "the example passes its tests, with test clusters" passes_its_tests my_app
cd my_app
require "a release is built with Elixir $(elixir --short-version)" build_release

check "a release that may write nothing needs only the token" needs_only_the_token

export RELEASE_REMOTE_VM_ARGS=$work/remote.args
require "daemon" start_node daemon tofu
check "rpc prints its result and nothing else" evaluates ':barrel_p2p.members()' "[:\"$node\"]"
check "rpc without the cluster_secret of runtime.exs is refused" rpc_needs_the_secret
check "remote" in_terminal "$my_app remote" "($node)1> " 'IO.puts(inspect(:barrel_p2p.members()))' "[:\"$node\"]"
check "rpc calls leave no key directory and no pin" calls_leave_nothing
check "the tool of the release needs no installed Erlang" tool_works_in_release "$release"
check "the tool works in the dependency" tool_works_in_dependency
require "pid and stop" stops

require "start, with strict in runtime.exs" start_node start strict
check "strict: a client without a placed key is refused" strict_refuses_a_client
require "strict: a client with a placed key is admitted" strict_admits_a_placed_key
check "strict: the port is that of runtime.exs" evaluates ':barrel_p2p_dist.listen_port()' '{:ok, 9200}'
require "strict: pid and stop" stops
unset RELEASE_REMOTE_VM_ARGS

check "three released nodes do what the tutorial shows" follows_the_tutorial

require "the example compiles for development" mix compile --warnings-as-errors
check "iex -S mix starts cleanly" shell_starts_cleanly "$(sample docs/how-to/install.md 'iex --erl' | grep '^iex')"
check "iex -S mix without the flags logs a command that works" \
    warns_of_clear_text "iex --sname a -S mix" ")1> " 'IO.puts("flushed #{Logger.flush()}")' "flushed ok" shell_starts_cleanly
check "h shows the documentation" in_terminal "iex -S mix run --no-start" "iex(1)> " 'h :barrel_p2p.join' "Joins through one or more contacts"
