#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Runs a cluster of eight nodes on this machine under random faults: nodes are killed, stopped,
# restarted, suspended and added, they leave and join, and the network is partitioned and healed.
# Meanwhile services, maps, broadcasts, calls, links and bulk transfers are in use. Checkpoints
# verify the invariants and that memory has not grown.
#
# That is the kind `library'. The kinds `orderly' and `all' run an application with counters, entities,
# jobs and a group instead: through deploys only, or also through faults. The records of its clients and workers
# are judged. The kinds `entities' (deploys) and `kills' (one kill at a time) run it without the slow counters.
# The kind `tokens' ends and renews the tokens of a leader's and a queue's nodes, and sets their clocks wrong.
# The kind `raft' takes entities with the Raft store through faults and deploys, on the OTP of with_ra.sh.
# `raft_control' must find losses with the map store.
# The kind `jobs' does the same to a queue with `quorum' and `copies'. `jobs_control' must find lost and
# repeated jobs without them. These four need `unshare -rnm', ip and nft.
#
#   bash tools/soak.sh [MINUTES [SEED [KIND]]]      in a built checkout; `make soak' builds it first
#
# Prints the seed: the same seed makes the same choices. Nothing is left behind, also after
# Ctrl-C; when something is broken, the logs of the nodes are kept and named. barrel_p2p_soak_check in
# ct/soak lists what must hold. The slow line of an application needs `unshare -rn', ip and tc, and is left out without them.
#
# Environment: ERL, another erl.
set -euo pipefail

here=$(CDPATH='' cd -- "$(dirname -- "${BASH_SOURCE[0]}")" && pwd -P)
root=$(CDPATH='' cd -- "$here/.." && pwd -P)
# shellcheck source=run_erlang.sh
. "$root/tools/run_erlang.sh"

kind=${3:-library}
case "$kind" in
    library) minutes=${1:-10} ;;
    jobs) minutes=${1:-3} ;;
    raft_control | jobs_control) minutes=${1:-1} ;;
    *) minutes=${1:-5} ;;
esac
seed=${2:-$((RANDOM * 32768 + RANDOM))}
wrong() {
    echo "soak: $1; for example: make soak MINUTES=10 SEED=4711" >&2
    exit 2
}
case "$minutes" in
    *[!0-9.]* | .* | *. | *.*.*) wrong "MINUTES is no number: $minutes" ;;
esac
case "$seed" in
    *[!0-9]*) wrong "SEED is no whole number: $seed" ;;
esac

case "$kind" in
    library) driver=(-s barrel_p2p_soak main) ;;
    orderly | entities | kills | all | tokens | raft | raft_control | jobs | jobs_control)
        driver=(-s barrel_p2p_soak_deploys main -kind "$kind")
        ;;
    *) wrong "KIND is not library, orderly, entities, kills, all, tokens, raft, raft_control, jobs or jobs_control: $kind" ;;
esac

again=(bash "$here/soak.sh" "$minutes" "$seed" "$kind")
PATH=$PATH:/usr/sbin:/sbin

if [ "$kind" = raft ]; then
    if [ -z "${BARREL_P2P_SOAK_HAS_RA:-}" ]; then
        # The OTP of ra loads the library as it is built here.
        exec bash "$here/with_ra.sh" env BARREL_P2P_SOAK_HAS_RA=1 "REBAR_BASE_DIR=${REBAR_BASE_DIR:-$root/_build}" "${again[@]}"
    fi
    driver+=(-pz "$RA_LIBS"/*/ebin)
fi

if [[ $kind == raft* || $kind == jobs* ]]; then
    # The networks and the disks of the nodes are mounts in a private /run, so they end with the run.
    if [ -n "${BARREL_P2P_SOAK_MOUNTS:-}" ] && [ "$BARREL_P2P_SOAK_MOUNTS" = "$(readlink /proc/self/ns/mnt)" ]; then
        driver+=(-disks /run/disks)
    elif unshare -rnm sh -c 'mount -t tmpfs tmpfs /run && ip netns add probe && nft add table inet probe'; then
        # shellcheck disable=SC2016 # expanded in the namespace
        exec unshare -rnm sh -c 'mount -t tmpfs tmpfs /run && BARREL_P2P_SOAK_MOUNTS=$(readlink /proc/self/ns/mnt) exec "$@"' sh \
            "${again[@]}"
    else
        echo "soak: the kind $kind needs Linux with ip and nft, and a user who may run unshare -rnm, such as root" >&2
        exit 2
    fi
elif [ "$kind" != library ]; then
    # The slow line is a limit on the loopback device, so the application gets a network namespace of its own.
    if [ -n "${BARREL_P2P_SOAK_NETWORK:-}" ] && [ "$BARREL_P2P_SOAK_NETWORK" = "$(readlink /proc/self/ns/net)" ]; then
        driver+=(-own_network)
    elif unshare -rn sh -c 'ip link set lo up && tc qdisc add dev lo root tbf rate 20mbit burst 100k latency 50ms' 2>/dev/null; then
        # shellcheck disable=SC2016 # expanded in the namespace
        exec unshare -rn sh -c 'ip link set lo up && BARREL_P2P_SOAK_NETWORK=$(readlink /proc/self/ns/net) exec "$@"' sh \
            "${again[@]}"
    else
        echo "soak: this run has no slow line, which needs unshare -rn, ip and tc" >&2
    fi
fi

begin_erlang soak "${ERL:-erl}"
compile_erl "$root"/ct/soak/*.erl "$root"/test/support/test_vm.erl \
    "$root"/ct/support/{cluster,cluster_collector,growth,netns,ordinary_buffers,suite_hook,test_os,token_fleet}.erl

# After a failure the logs of the nodes are kept for debugging.
keep_logs() {
    status=$?
    set +e
    if [ "$status" -eq 1 ] && ls "$tmp"/nodes/*.log >/dev/null 2>&1; then
        kept=$(mktemp -d "${TMPDIR:-/tmp}/barrel_p2p_soak_logs.XXXXXX")
        cp "$tmp"/nodes/*.log "$tmp"/nodes/journal.txt "$kept"
        echo "soak: the logs of the nodes, and the journal of what was done, are in $kept" >&2
    fi
    (exit "$status")
    cleanup
}
trap keep_logs EXIT

# The nodes of the cluster inherit the code path of this node.
run_erl -pa "$ebin" "${driver[@]}" -minutes "$minutes" -seed "$seed"
