#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Runs one tier of the Rust tests, with cargo-nextest if that is installed.
#
#   bash tools/rust_tests.sh fast           the tests that need neither sockets nor real time
#   bash tools/rust_tests.sh slow           all others
#   bash tools/rust_tests.sh units          the unit tests of both tiers
#   bash tools/rust_tests.sh fast --build   only compile them
#   bash tools/rust_tests.sh fast --list    only print them, as `PROGRAM TEST'
#
# The slow tier runs a list of names, and the fast tier skips that list. So each test is in one tier.
set -euo pipefail

# A test is slow if its line of --list begins with one of these.
slow=(
    'attacks '
    'faults '
    'flood '
    'links '
    'relay '
    'barrel_bare flow::'
    'barrel_gossip tests::'
    'barrel_quic socket::'
)

cd "$(dirname -- "$0")/.."
cargo=$(sh native/build.sh --find-cargo)
PATH=$(dirname -- "$cargo"):$PATH

# With fewer packages, cargo would select other features of the dependencies and compile again.
targets=(--workspace --all-features --locked)

# list_tests FILTER...
list_tests() {
    cargo test "${targets[@]}" --color never -- --list "$@" 2>&1 | awk '
        $1 == "Running" { program = $NF; gsub(/.*\/|-[0-9a-f]+\)$/, "", program) }
        NF == 2 && sub(/: test$/, "") { print program, $0 }'
}

# Fails for a prefix that matches nothing, since a rename would move its tests to the fast tier.
slow_names() {
    local all prefix
    all=$(list_tests) || return
    for prefix in "${slow[@]}"; do
        if ! grep "^$prefix" <<<"$all" | cut -d ' ' -f 2; then
            echo "rust_tests: no test begins with '$prefix': correct the list in $0" >&2
            return 1
        fi
    done
}

tier=${1:-}
case $tier in
    fast | slow) ;;
    # The NIF crate has no tests of its own, and links only in a VM.
    units) targets+=(--lib --bins --exclude barrel_nif) ;;
    *)
        echo "usage: $0 fast | slow | units [--build | --list]" >&2
        exit 2
        ;;
esac

cargo test "${targets[@]}" --quiet --no-run
[ "${2:-}" != --build ] || exit 0

# nextest gets a filterset, because version 0.9.143 skips nothing for `--exact --skip NAME' alone.
filter=(--exact)
filterset='all()'
if [ "$tier" != units ]; then
    names=$(slow_names)
    for name in $names; do
        if [ "$tier" = fast ]; then filter+=(--skip); fi
        filter+=("$name")
    done
    filterset="test(/^($(paste -s -d '|' - <<<"$names"))\$/)"
    if [ "$tier" = fast ]; then filterset="not $filterset"; fi
fi

# Sockets get the buffers of an ordinary Linux, whatever this machine allows.
if [ "$tier" = slow ] && [ "$(uname -s)" = Linux ]; then
    mkdir -p _build
    cc -shared -fPIC -o _build/ordinary_buffers.so ct/support/ordinary_buffers.c
    export LD_PRELOAD=$PWD/_build/ordinary_buffers.so
fi

threads=$(getconf _NPROCESSORS_ONLN)
# The tests with sockets mostly wait.
if [ "$tier" != fast ]; then threads=$((4 * threads)); fi

if [ "${2:-}" = --list ]; then
    list_tests "${filter[@]}"
elif cargo nextest --version >/dev/null 2>&1; then
    cargo nextest run "${targets[@]}" --no-fail-fast --test-threads "$threads" -E "$filterset"
else
    cargo test "${targets[@]}" --no-fail-fast -- --test-threads "$threads" "${filter[@]}"
fi
