#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# The project in tools/foreign/elixir with the samples of the documents: its release, `iex -S mix' and ExUnit.
. "$(dirname -- "$0")/common.sh"

node=my_app@$address
release=$work/release
my_app=$release/bin/my_app
MIX_REBAR3=$(command -v rebar3)
export MIX_REBAR3 PATH=$debian/usr/lib/elixir/bin:$PATH
export RELEASE_DISTRIBUTION=name RELEASE_NODE=$node CLUSTER_SECRET=$secret

origin=https://github.com/barrel-p2p/barrel_p2p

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
}

# passes_its_tests DIRECTORY
passes_its_tests() {
    cd "$1"
    mix format --check-formatted
    mix deps.get
    MIX_ENV=test mix compile --warnings-as-errors
    mix test --warnings-as-errors
}

# page_is_right PAGE: on a node of its own, with the integration and its stand-in for Phoenix.PubSub.
page_is_right() {
    cd "$(mktemp -d)"
    ERL_LIBS=$work/integration/_build/test/lib elixir --erl "-args_file $library/barrel_p2p/priv/barrel_p2p.args" --sname page \
        "$root/tools/foreign/elixir_docs.exs" "$root/$1" "$root/examples/elixir"
    rm -r "$PWD"
}

build_release() {
    mkdir rel
    sample README.md '{:barrel_p2p,' >dependency.exs
    sample docs/operations.md '# rel/vm.args.eex' >rel/vm.args.eex
    sample docs/operations.md '# rel/remote.vm.args.eex' >rel/remote.vm.args.eex
    sample docs/operations.md '[{barrel_p2p, [{cluster_secret' >"$work/remote.config"
    mix deps.get
    mix release --path "$release"
}

# start_node COMMAND TRUST_MODE: returns when the application of the project has started.
start_node() {
    exec 3<>"$work/started"
    STARTED_FIFO=$work/started TRUST_MODE=$2 "$my_app" "$1" >"$work/node.output" 2>&1 &
    read -r -t $deadline -u 3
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
    grep -v "^$1" rel/remote.vm.args.eex >"$work/other.args"
    export RELEASE_REMOTE_VM_ARGS=$work/other.args
}

rpc_needs_the_secret() {
    use_remote_args_without -config
    rpc_is_refused
}

# Without `-dist_listen false' each call is a node with a new name.
calls_leave_nothing() {
    use_remote_args_without -dist_listen
    for _ in $(seq "${FOREIGN_CALLS:-5}"); do evaluates 1 1; done
    only_the_node_has_keys "$release"
}

tool_works_in_dependency() {
    for directory in deps _build/dev/lib; do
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
    sample docs/operations.md 'barrel_p2p_gen_cert /etc/my_app' | sh -e
    sample docs/operations.md '{auth_key_dir, "/etc/my_app' >"$work/remote.config"
    evaluates ':barrel_p2p_dist_keys.get_trust_mode()' :strict
}

shell_starts_cleanly() {
    in_terminal "$1" ")1> " 'IO.puts(inspect(:barrel_p2p_dist.listen_port()))' "{:ok, 9200}"
    output_lacks "CLEAR TEXT" "[error]" native_not_loaded
}

require "the projects are copied" prepare_projects
require "the PubSub adapter and the libcluster topology pass their tests" passes_its_tests integration
check "the scripts are formatted" mix format --check-formatted "$root"/tools/foreign/*.exs
pages=$(cd "$root" && grep -rlE --include '*.md' '^ *```(elixir|eex)' docs | sort)
for page in $pages; do check "the Elixir blocks of $page" page_is_right "$page"; done

cp -r "$root/tools/foreign/elixir" my_app
mkfifo started
cd my_app
require "a release is built with Elixir $(elixir --short-version)" build_release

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

check "iex -S mix starts cleanly" shell_starts_cleanly "$(sample README.md 'iex --erl' | grep '^iex')"
check "iex -S mix without the flags logs a command that works" \
    warns_of_clear_text "iex --sname a -S mix" ")1> " 'IO.puts("flushed #{Logger.flush()}")' "flushed ok" shell_starts_cleanly
check "h shows the documentation" in_terminal "iex -S mix run --no-start" "iex(1)> " 'h :barrel_p2p.join' "Joins through one or more contacts"
check "ExUnit stops a test cluster in on_exit" env MIX_ENV=dev mix test --no-start
