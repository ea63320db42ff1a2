#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Runs whole clusters in virtual time, and checks their histories: docs/contributing/histories.md.
# It needs a built checkout; `make histories' builds it first. The arguments are variables:
#
#   MINUTES=10       new seeds for this real time, which is the default; with SEED, from that one on
#   SEED=100-149     these seeds
#   SEED=100         one seed, whose plan is then reduced for its first finding
#   PLAN="FILE..."   these plans
#   FINDING=KIND     reduces one seed or plan for this kind of finding
#
# HISTORIES_DIR gets the plans and histories, by default _build/histories. HISTORIES_LIBRARY names
# another build of the library: a directory with ebin and priv. HISTORIES_RELEASED names such a build
# in place of the previous release. tools/with_ra.sh sets RA_LIBS.
#
# With Elixir, each build runs the Ecto store of the checkout that has its priv. A build that is in no
# checkout runs the store of the previous release.
#
# Exits with 1 after a finding, with 2 for a wrong argument, and with 3 if this machine cannot run it.
# The option --check-machine tests only the latter.
set -euo pipefail

root=$(CDPATH='' cd -- "$(dirname -- "$0")/.." && pwd -P)
library=${HISTORIES_LIBRARY:-${REBAR_BASE_DIR:-$root/_build}/default/lib/barrel_p2p}
PATH=$PATH:/usr/sbin:/sbin
unset ERL_AFLAGS ERL_FLAGS ERL_ZFLAGS ERL_LIBS

# fail STATUS TEXT
fail() {
    echo "histories: $2" >&2
    exit "$1"
}

check_machine() {
    local program refusal
    if [ "$(uname -sm)" != "Linux x86_64" ] || ! getconf GNU_LIBC_VERSION >/dev/null 2>&1; then
        fail 3 "virtual time needs Linux on x86_64 with glibc; use such a machine or VM"
    fi
    for program in cc erl unshare nsenter setarch ip nft sysctl hostname; do
        command -v $program >/dev/null || fail 3 "the program $program is missing; run: make setup"
    done
    refusal=$(unshare --map-root-user --net --uts --pid --fork --mount-proc setarch -R sh -ec '
        mount -t tmpfs probe /run
        ip link add type bridge
        ip link add type veth
        nft add table bridge probe
        echo 100 >/proc/sys/kernel/ns_last_pid
        cat /proc/1/task/1/children >/dev/null' 2>&1) ||
        fail 3 "virtual time needs namespaces with bridges and nftables; run it as root, in a container with --privileged. The system said: $refusal"
}

# copy_library FROM NAME: the worlds use a copy, so you can build while they run.
copy_library() {
    mkdir -p "$work/$2/barrel_p2p"
    cp -RL "$1/ebin" "$1/priv" "$work/$2/barrel_p2p"
}

# compile_ecto_store LIBRARY NAME: apart from the library, because the code path of a node decides its timing.
compile_ecto_store() {
    local sources=integrations/elixir/lib/barrel_p2p checkout
    checkout=$(dirname -- "$(realpath -- "$1/priv")")
    if [ ! -d "$checkout/$sources" ]; then
        checkout=$(bash "$root/tools/release_build.sh")/../../..
    fi
    mkdir -p "$work/$2_ecto/store/ebin"
    elixirc -pa "$1/ebin" -pa "$work/ebin" -o "$work/$2_ecto/store/ebin" "$root/histories/shop/shop_repo.ex" \
        "$checkout/$sources"/ecto_store.ex $(find "$checkout/$sources/ecto_store" -name '*.ex' ! -name migration.ex)
}

check_machine
[ "${1:-}" != --check-machine ] || exit 0
[ -f "$library/ebin/barrel_p2p.app" ] || fail 2 "barrel_p2p is not built in $library; run: make histories"

plans=()
for plan in ${PLAN:-}; do
    [ -f "$plan" ] || fail 2 "there is no plan $plan"
    plans+=("$(realpath -- "$plan")")
done
PLAN=$(printf '%s\n' "${plans[@]}")
HISTORIES_DIR=$(realpath -m -- "${HISTORIES_DIR:-$root/_build/histories}")
export PLAN HISTORIES_DIR

work=$(realpath -- "$(mktemp -d)")
trap 'rm -rf "$work"' EXIT
bash "$root/tools/histories_build.sh" "$work" "$library"
copy_library "$library" current
if [ -z "$PLAN" ] || grep -Eq '^[^#]*(install|build).*released' "${plans[@]}"; then
    released=${HISTORIES_RELEASED:-$(bash "$root/tools/release_build.sh")/barrel_p2p}
    [ -f "$released/ebin/barrel_p2p.app" ] || fail 2 "barrel_p2p is not built in $released"
    copy_library "$released" released
fi
if [ -z "$PLAN" ] || grep -Eq '^[^#]*database_entities' "${plans[@]}"; then
    if command -v elixirc >/dev/null; then
        mkdir "$work/elixir"
        cp -RL "$(elixir -e 'IO.write(:code.lib_dir(:elixir))')" "$work/elixir/elixir"
        compile_ecto_store "$library" current
        [ -z "${released:-}" ] || compile_ecto_store "$released" released
    elif [ -z "$PLAN" ]; then
        echo "histories: without Elixir, the seeds leave out the database; to include it: sh tools/setup.sh elixir"
    fi
fi
if [ -n "${RA_LIBS:-}" ]; then
    cp -RL "$RA_LIBS" "$work/ra"
elif [ -z "$PLAN" ]; then
    echo "histories: without ra, the seeds leave out Raft; to include it: bash tools/with_ra.sh make histories"
fi

echo "histories: the plans and their records go to $HISTORIES_DIR"
cd "$work"
erl +Bd +sbwt none +sbwtdcpu none +sbwtdio none -noinput -boot no_dot_erlang \
    -pa ebin current/barrel_p2p/ebin -s history_main main
