#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Sets up the Raft store and operates it, with the code and the commands of the manual, on releases of
# rebar3 and mix. A node is called by the last number of its address: 10 to 13 stand for web1 to web4.
[ "${1:-}" = with_ra ] || exec bash "$(dirname -- "$0")/../with_ra.sh" bash "$0" with_ra
. "$(dirname -- "$0")/common.sh"

setup=docs/concepts/entities.md
page=docs/how-to/entities-in-raft.md

replace_hosts() {
    sed -E -e 's/:(my_app@web.)/:"\1"/g' -e 's/@web\*/@192.*/' \
        -e 's/web1/192.0.2.10/; s/web2/192.0.2.11/; s/web3/192.0.2.12/; s/web4/192.0.2.13/'
}

# Git repositories with the compiled applications stand in for the packages on Hex.
make_ra_repositories() {
    local name dependencies=""
    for name in aten seshat gen_batch_server; do
        make_ra_repository $name ""
        dependencies+="${dependencies:+, }{$name, $(git_source $name)}"
    done
    make_ra_repository ra "$dependencies"
}

# make_ra_repository NAME DEPENDENCIES
make_ra_repository() {
    git init -q -b main "$1"
    cp -RL "$RA_LIBS/$1"*/ebin "$1"
    echo "{deps, [$2]}." >"$1/rebar.config"
    git -C "$1" add .
    git -C "$1" -c user.name=test -c user.email=test@example.com commit -q -m package
}

git_source() {
    echo "{git, \"file://$work/$1\", {branch, \"main\"}}"
}

build_with_rebar3() {
    rebar3 new app my_app
    mv my_app/* .
    sample $setup '{deps,' |
        sed "s|{ra, \"[^\"]*\"}|{ra, $(git_source ra)}, {barrel_p2p, $(git_source repository)}|" >rebar.config
    sample $setup '-module(my_app_sup)' >src/my_app_sup.erl
    sample $setup '-module(shopping_cart)' >src/shopping_cart.erl
    mkdir config
    sample $setup '{raft_servers,' | replace_hosts >config/sys.config
    printf '%s\n' "-name \${RELEASE_NODE}" "-setcookie $cookie" >config/vm.args
    rebar3 compile
    _build/default/lib/barrel_p2p/priv/bin/barrel_p2p install
    rebar3 release
    ln -s _build/default/rel/my_app release
}

# With `ssl', the release must start `crypto', which it would only load for ra.
build_with_mix() {
    local ra
    ra=$(sample $setup '{:ra,' | sed "s|\"~>[^\"]*\"|git: \"file://$work/ra\"|")
    mix new . --app my_app --sup
    sed -i -e "s|# {:dep_from_hexpm.*|$ra, $(sample README.md '{:barrel_p2p,')|" \
        -e "s|deps: deps()|&, $(sample $setup releases:)|" -e 's|:logger|&, :ssl|' mix.exs
    # A copy of conda's `crypto' does not find its OpenSSL.
    sed -i 's|my_app: \[|&include_erts: false, |' mix.exs
    sample $setup 'defmodule MyApp.Application' >lib/my_app/application.ex
    sample $setup 'defmodule MyApp.Cart' >lib/my_app/cart.ex
    sample docs/concepts/jobs.md 'defmodule MyApp.Report' >lib/my_app/report.ex
    sample docs/how-to/test-your-application.md 'defmodule MyApp.ShopTest' >test/my_app_test.exs
    mix deps.get
    mix barrel_p2p.install
    sample $setup 'config :my_app' | replace_hosts >>config/config.exs
    MIX_ENV=prod mix release --path release
}

create_token() {
    umask 077
    release/bin/barrel_p2p authority init authority
    release/bin/barrel_p2p token create --authority authority --cluster production \
        --contact 192.0.2.10,192.0.2.11,192.0.2.12 >token
}

# tool NODE WORD...
tool() {
    release/bin/barrel_p2p "${@:2}" --node "my_app@192.0.2.$1"
}

# call NODE MODULE FUNCTION [ARGUMENTS]
call() {
    tool "$1" rpc "my_app@192.0.2.$1" "${@:2}" --erlang --timeout $deadline
}

# cart NODE REQUEST
cart() {
    call "$1" barrel_p2p_entity call "[carts, 42, $2, 60000]"
}

# follow NODE TEXT: runs the command of the page that begins with the text.
follow() {
    local words
    read -ra words < <(grep "^barrel_p2p $2" "$root/$page" | replace_hosts | sed "s|/var/backups|$PWD|")
    tool "$1" "${words[@]:1}"
}

await() {
    local end=$((SECONDS + deadline))
    until "$@"; do [ $SECONDS -lt $end ]; done
}

# start NODE...: the nodes share one release, so each boots before the next one writes its vm.args.
start() {
    local node
    for node; do
        RELEASE_NODE=my_app@192.0.2.$node BARREL_P2P_NODE_DIR=$PWD/disk$node BARREL_P2P_TOKEN_FILE=$PWD/token \
            ERL_ZFLAGS="-barrel_p2p listen_ip {192,0,2,$node}" \
            release/bin/my_app "$start_command" >>"$work/$node.output" 2>&1 &
        await prints '[shop]' call "$node" barrel_p2p_raft groups
        call "$node" os getpid | tr -dc 0-9 >"pid$node"
    done
    for node; do await tool "$node" ready; done
}

# stop SIGNAL NODE...
stop() {
    local node
    for node in "${@:2}"; do
        kill "-$1" "$(cat "pid$node")"
        await_exit "$(cat "pid$node")"
    done
}

lose() {
    local node
    stop KILL "$@"
    for node; do rm -r "disk$node"; done
}

# has_spare NODE NUMBER: so many servers may fail.
has_spare() {
    exits 0 call "$1" barrel_p2p_raft info '[shop]' && output_has "spare => $2"
}

founds_a_group() {
    create_token
    start 10 11 12 13
    await has_spare 13 1
    prints ok cart 13 '{add, tea}'
    tool 13 raft
}

only_servers_start_ra() {
    exits 0 call 10 application which_applications
    output_has '{ra,'
    exits 0 call 13 application which_applications
    output_lacks '{ra,' '{aten,'
}

restarts_each_server() {
    local node
    for node in 10 11 12; do
        tool $node drain --timeout 60
        stop TERM $node
        start $node
    done
    prints '[tea]' cart 13 items
}

undoes_a_wrong_write() {
    follow 10 'raft backup'
    prints ok cart 13 '{add, wrong}'
    follow 11 'raft restore'
    prints '[tea]' cart 13 items
    await has_spare 13 1
}

survives_a_lost_disk() {
    lose 12
    start 12
    await has_spare 12 1
    prints '[tea]' cart 12 items
}

restores_after_the_loss_of_all_disks() {
    lose 10 11 12 13
    start 10 11 12 13
    prints '[]' cart 13 items
    follow 10 'raft restore'
    prints '[tea]' cart 13 items
    await has_spare 13 1
}

replaces_a_server() {
    follow 11 'raft add'
    follow 11 'raft remove'
    stop TERM 10
    has_spare 13 1
}

recovers_from_one_server() {
    lose 11 12
    follow 13 'raft recover'
    prints ok cart 13 '{add, milk}'
    prints '[milk,tea]' cart 13 items
}

# check_release BUILD_TOOL START_COMMAND: leaves the nodes running.
check_release() {
    start_command=$2
    rm -f "$work"/*.output
    mkdir "$work/$1"
    cd "$work/$1"
    require "$1: a release with ra is built" "build_with_$1"
    require "$1: three servers found a group, and a client uses it" founds_a_group
    check "$1: only the servers start ra and aten" only_servers_start_ra
}

for node in 11 12 13; do ip address add "192.0.2.$node/32" dev lo; done
require "the package is built" make_repository
require "ra is a dependency" make_ra_repositories

export RELX_REPLACE_OS_VARS=true
check_release rebar3 foreground
require "a deploy restarts each server" restarts_each_server
require "a backup undoes a wrong write" undoes_a_wrong_write
require "a server returns with an empty disk" survives_a_lost_disk
require "a backup replaces all disks" restores_after_the_loss_of_all_disks
require "a client replaces a server" replaces_a_server
require "one server recovers the group" recovers_from_one_server
stop TERM 13

export MIX_REBAR3=$FOREIGN_REBAR3 PATH=${FOREIGN_ELIXIR:-$debian/usr/lib/elixir/bin}:$PATH
export RELEASE_DISTRIBUTION=name MIX_ENV=test
check_release mix start
sample docs/how-to/test-your-application.md 'if config_env()' >>config/config.exs
check "mix test runs its own server" mix test
