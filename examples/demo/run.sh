#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Eight Erlang nodes on this machine form a cluster over authenticated QUIC. The demo
# shows joining, keys, a service, a map, a broadcast, a relay, a killed node, a network partition,
# carts that survive a deploy and a kill, and the live page. On a terminal it waits for Enter before it ends.
#
#   bash examples/demo/run.sh         in a built checkout; `make demo' builds it first
#
# Every step is checked. The first one that fails ends the demo with a message,
# the logs of the nodes and exit code 1. Keys, certificates, logs and code live
# in a temporary directory, and nothing is left behind: not on success, not on
# failure, not after Ctrl-C.
#
# Environment:
#   ERL              the erl to use, else the one in PATH
#   REBAR_BASE_DIR   where rebar3 built the library, else _build of the checkout
#   NO_COLOR         plain text also on a terminal
set -euo pipefail

here=$(CDPATH='' cd -- "$(dirname -- "${BASH_SOURCE[0]}")" && pwd -P)
root=$(CDPATH='' cd -- "$here/../.." && pwd -P)
# shellcheck source=../../tools/run_erlang.sh
. "$root/tools/run_erlang.sh"

bold=""
if [ -t 1 ] && [ -z "${NO_COLOR:-}" ]; then
    bold=yes
fi
wait=""
if [ -t 0 ] && [ -t 1 ]; then
    wait=yes
fi
begin_erlang demo "${ERL:-erl}"
environment=("BARREL_P2P_DEMO_BOLD=$bold" "BARREL_P2P_DEMO_WAIT=$wait")
goodbye="    No process is left, and no file."
compile_erl "$here"/*.erl
# The nodes of the demo inherit the code path of this node.
run_erl -pa "$ebin" -s demo main
