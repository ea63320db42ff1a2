#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Both installers, on projects that mix and rebar3 generate, with the library from a git URL and
# from the unpacked package. Each release runs on two nodes, with the token of the printed commands.
. "$(dirname -- "$0")/common.sh"

# new_mix_project SOURCE: with a carrier in its environment, as hosting platforms write it.
new_mix_project() {
    local dependency='{:barrel_p2p, path: "vendor/barrel_p2p"}'
    mix new . --app my_app --sup
    mix release.init
    echo 'export ERL_AFLAGS="-proto_dist inet6_tcp"' >>rel/env.sh.eex
    echo '+P 65536' >>rel/vm.args.eex
    case $1 in
        git) dependency=$(sample README.md '{:barrel_p2p,') ;;
        package) unpack_package vendor/barrel_p2p ;;
    esac
    sed -i "s|# {:dep_from_hexpm.*|$dependency|" mix.exs
    mix deps.get
}

# new_rebar3_project SOURCE: the template `release' has profiles, and `app' has no release.
new_rebar3_project() {
    case $1 in
        git) rebar3 new release my_app ;;
        package) rebar3 new app my_app && mkdir my_app/config ;;
    esac
    mv my_app/* .
    printf '%s\n' "-name \${RELEASE_NODE}" "-setcookie $cookie" '-proto_dist inet6_tcp' '+P 65536' \
        >config/vm.args
    sed -i '/^{deps,/d' rebar.config
    case $1 in
        git) sample README.md '{deps,' ;;
        package) unpack_package _checkouts/barrel_p2p && echo '{deps, [barrel_p2p]}.' ;;
    esac >>rebar.config
    rebar3 compile
}

unpack_package() {
    mkdir -p "$1"
    tar -xOf "$work"/package/*.tar contents.tar.gz | tar -xzm -C "$1"
}

install_with_mix() {
    mix barrel_p2p.install "$@"
}

install_with_rebar3() {
    _build/default/*/barrel_p2p/priv/bin/barrel_p2p install "$@"
}

release_with_mix() {
    MIX_ENV=prod mix release --path release
}

release_with_rebar3() {
    if grep -q profiles rebar.config; then rebar3 as prod tar; else rebar3 tar; fi
    mkdir release
    tar -xzf _build/*/rel/my_app/*.tar.gz -C release
}

checksums() {
    find . \( -name '_*' -o -name deps -o -name vendor \) -prune -o -type f -exec cksum {} + | sort
}

# changes_nothing COMMAND...
changes_nothing() {
    local before
    before=$(checksums)
    "$@"
    prints "$before" checksums
}

# installs BUILD_TOOL: also runs the commands that the installer prints.
installs() {
    exits 0 "install_with_$1"
    sed -n "/ authority init /,/\.token$/{s/web1,web2,web3/$address/;p}" <<<"$output" | sh -e
    test -s "$BARREL_P2P_TOKEN_FILE"
}

mix_knows_the_task() {
    exits 0 mix help
    output_has "mix barrel_p2p.install"
    exits 0 mix help barrel_p2p.install
    output_has --dry-run
    exits 2 mix barrel_p2p.install --dryrun
}

# call NODE MODULE FUNCTION [ARGUMENTS]
call() {
    release/bin/barrel_p2p rpc "$@" --node "$1" --erlang
}

# runs_two_nodes START_COMMAND
runs_two_nodes() {
    local name end
    trap 'jobs -p | xargs -r kill' EXIT
    mkfifo started
    exec 4<>started
    echo "-eval 'file:write_file(\"$PWD/started\", \"\\n\")'" >started.args
    for name in a b; do
        RELEASE_NODE=$name@$address ERL_ZFLAGS="-args_file $PWD/started.args" \
            release/bin/my_app "$1" >"$work/$name.output" 2>&1 &
        read -r -t $deadline -u 4
    done
    # Nothing addresses the other node, so only a full mesh connects them.
    end=$((SECONDS + deadline))
    until [ "$(call b erlang nodes)" = "['a@$address']" ]; do [ $SECONDS -lt $end ]; done
    prints "{ok,9100}" call a barrel_p2p_dist listen_port
    prints "{ok,60}" call a application get_env '[kernel, net_ticktime]'
    prints "{ok,production}" call a application get_env '[barrel_p2p, mode]'
    prints 65536 call a erlang system_info '[process_limit]'
    prints "$(call a os getpid | tr -d '"')" env RELEASE_NODE="a@$address" release/bin/my_app pid
    for name in b a; do RELEASE_NODE=$name@$address release/bin/my_app stop; done
    wait
    trap - EXIT
}

# check_installer BUILD_TOOL SOURCE START_COMMAND
check_installer() (
    mkdir "$1_$2"
    cd "$1_$2"
    export BARREL_P2P_TOKEN_FILE=$HOME/$1_$2.token
    require "$1, $2: a project is generated" "new_$1_project" "$2"
    require "$1, $2: a dry run changes nothing" changes_nothing "install_with_$1" --dry-run
    require "$1, $2: the installer prints commands that create a token" installs "$1"
    check "$1, $2: a second run changes nothing" changes_nothing "install_with_$1"
    require "$1, $2: the release is built" "release_with_$1"
    check "$1, $2: two nodes form a full mesh, and stop" runs_two_nodes "$3"
)

require "the package is built" make_repository
export RELX_REPLACE_OS_VARS=true
for source in git package; do check_installer rebar3 $source foreground; done

export MIX_REBAR3=$FOREIGN_REBAR3 PATH=${FOREIGN_ELIXIR:-$debian/usr/lib/elixir/bin}:$PATH
export RELEASE_DISTRIBUTION=name
for source in git package; do check_installer mix $source start; done
cd mix_git
check "mix lists the task, and it refuses an unknown option" mix_knows_the_task
