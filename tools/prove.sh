#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# The long runs: every suite of ct/ that takes its number of rounds from prove.erl, with
# all rounds; a thousand forged ICMP messages; simulated lines and clusters; the schedules of the gossip core; `make fuzz'.
# The tests of paths and strangers run once more with an own socket for every link.
# Continues after a failure, prints a table, and as its last line
#
#   N kinds proven, N failed
#
#   bash tools/prove.sh              all
#   bash tools/prove.sh order races  these suites alone; elections, hints, lines, schedules, sockets, simulator and fuzz, too
set -u

root=$(CDPATH='' cd -- "$(dirname -- "$0")/.." && pwd -P)
cd "$root" || exit 1

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export BARREL_P2P_PROVE=full
export BARREL_P2P_PROVE_TABLE=$work/table
: >"$BARREL_P2P_PROVE_TABLE"

# row KIND ROUNDS FAILED SECONDS: as prove.erl writes them.
row() {
    printf '%s|%s|%s|%s\n' "$@" >>"$BARREL_P2P_PROVE_TABLE"
}

# A suite may also fail in a case without rounds, or before its first round. One without
# any rounds gets a row too, because an empty table is a failure.
suite() {
    local from=$SECONDS before after rows
    before=$(failures)
    rows=$(count_rows)
    echo
    echo "==> $1_SUITE"
    if rebar3 ct --suite "$(echo ct/*/"$1"_SUITE.erl)"; then
        [ "$(count_rows)" -gt "$rows" ] || row "$1" 1 0 $((SECONDS - from))
        return
    fi
    after=$(failures)
    [ "$after" -gt "$before" ] || row "$1, a case without rounds" 1 1 $((SECONDS - from))
}

count_rows() {
    awk 'END { print NR }' "$BARREL_P2P_PROVE_TABLE"
}

failures() {
    awk -F'|' '{ n += $3 } END { print n + 0 }' "$BARREL_P2P_PROVE_TABLE"
}

elections() {
    local from=$SECONDS failed=0
    echo
    echo "==> a thousand leaders with a quorum on one node"
    bash tools/eunit.sh leader_tests || failed=1
    row "elections on one node" 1000 $failed $((SECONDS - from))
}

# Needs root, for its forged ICMP messages.
hints() {
    local from=$SECONDS failed=0 cargo
    echo
    echo "==> a thousand forged refusals, with loss, on a busy machine"
    cargo=$(sh native/build.sh --find-cargo) || failed=1
    [ $failed -eq 1 ] || "$cargo" test --locked -p barrel_quic --test links hints:: || failed=1
    row "hints, forged reports about live peers" 1000 $failed $((SECONDS - from))
}

# Most links of these tests are too idle to get an own socket by the default rule.
sockets() {
    local from=$SECONDS failed=0
    local -x BARREL_P2P_OWN_SOCKETS=always BARREL_P2P_PROVE=
    echo
    echo "==> paths and strangers, with an own socket for every link"
    bash tools/rust_tests.sh slow || failed=1
    # The rounds of these suites have their rows already.
    env -u BARREL_P2P_PROVE_TABLE bash tools/ct.sh \
        migration addresses path nat routers relay networks tunnels attacks || failed=1
    env -u BARREL_P2P_PROVE_TABLE BARREL_P2P_PROVE=full bash tools/ct.sh balancers || failed=1
    row "an own socket for every link" 1 $failed $((SECONDS - from))
}

# A hundred thousand random schedules of each property of the gossip core; ten thousand of whole
# nodes, for the convergence of maps and of the registry.
schedules() {
    local from=$SECONDS failed=0 cargo
    echo
    echo "==> a hundred thousand schedules of each property"
    cargo=$(sh native/build.sh --find-cargo) || failed=1
    # Twenty small programs: linked as a whole, each would take longer to build than to run.
    [ $failed -eq 1 ] || BARREL_SCHEDULES=100000 CARGO_PROFILE_RELEASE_LTO=off "$cargo" test --locked --release --all-features \
        --no-fail-fast -p barrel_hyparview -p barrel_plumtree -p barrel_ormap -p barrel_members -p barrel_node || failed=1
    row "schedules of the gossip core" 100000 $failed $((SECONDS - from))
}

# Congestion control on every simulated line of the grid.
lines() {
    local from=$SECONDS failed=0 cargo
    echo
    echo "==> congestion control from 1 Mbit/s to 1 Gbit/s, in virtual time"
    cargo=$(sh native/build.sh --find-cargo) || failed=1
    [ $failed -eq 1 ] || CARGO_PROFILE_RELEASE_LTO=off "$cargo" test --locked --release -p barrel_quic --lib line_tests::grid \
        -- --ignored --show-output || failed=1
    row "congestion control on simulated lines" 1 $failed $((SECONDS - from))
}

# One seed of the reduced table: every row except C2, which measures time.
simulator() {
    local from=$SECONDS failed=0
    echo
    echo "==> simulated clusters of up to a thousand nodes"
    bash tools/sim.sh --table --reduced --seeds 1 --rows H1,H7,H12,H13,H14,P1,P6,P7,C3,M1,M2,D1 || failed=1
    row "simulated clusters" 1 $failed $((SECONDS - from))
}

fuzz() {
    local from=$SECONDS failed=0
    echo
    echo "==> make fuzz"
    make fuzz || failed=1
    row fuzz 1 $failed $((SECONDS - from))
}

if [ $# -gt 0 ]; then
    for name in "$@"; do
        case $name in
            elections | hints | lines | schedules | sockets | simulator | fuzz) "$name" ;;
            *) suite "$name" ;;
        esac
    done
else
    for file in $(grep -lE 'prove:(check|rounds|first|is_full)\(' ct/*/*_SUITE.erl); do
        name=$(basename "$file" _SUITE.erl)
        suite "$name"
    done
    if [ "$(id -u)" -eq 0 ]; then hints; fi
    sockets
    elections
    lines
    schedules
    simulator
    fuzz
fi

echo
awk -F'|' '
    BEGIN { printf "%-50s %8s %8s %8s\n", "kind", "rounds", "failed", "seconds" }
    { printf "%-50s %8d %8d %8.1f\n", $1, $2, $3, $4; if ($3 > 0) bad++; else good++ }
    END { printf "\n%d kinds proven, %d failed\n", good, bad; exit !(good > 0 && bad == 0) }
' "$BARREL_P2P_PROVE_TABLE"
