#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Runs a cluster of eight nodes on this machine under random faults: nodes are killed, stopped,
# restarted, suspended and added, they leave and join, and the network is partitioned and healed.
# Meanwhile services, maps, broadcasts, calls, links and bulk transfers are in use. Checkpoints
# verify the invariants and that memory has not grown.
#
# It runs in real time, with parallel schedulers and saturated channels. tools/histories.sh tests the
# features on top of these in virtual time.
#
#   bash tools/soak.sh [MINUTES [SEED]]      in a built checkout; `make soak' builds it first
#
# Prints the seed: the same seed makes the same choices. Nothing is left behind, also after
# Ctrl-C; when something is broken, the logs of the nodes are kept and named. barrel_p2p_soak_check in
# ct/soak lists what must hold.
#
# Environment: ERL, another erl.
set -euo pipefail

here=$(CDPATH='' cd -- "$(dirname -- "${BASH_SOURCE[0]}")" && pwd -P)
root=$(CDPATH='' cd -- "$here/.." && pwd -P)
# shellcheck source=run_erlang.sh
. "$root/tools/run_erlang.sh"

minutes=${1:-10}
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

begin_erlang soak "${ERL:-erl}"
compile_erl "$root"/ct/soak/*.erl "$root"/ct/support/{growth,test_os}.erl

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
run_erl -pa "$ebin" -s barrel_p2p_soak main -minutes "$minutes" -seed "$seed"
