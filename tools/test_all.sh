#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# The test runs of the Makefile, which starts them through tools/quick.sh:
#
#   bash tools/test_all.sh fast     the fast tier of Rust tests and of suites, and EUnit
#   bash tools/test_all.sh slow     the slow tier of Rust tests and of suites, and the simulator
#   bash tools/test_all.sh lint     the static checks
#   bash tools/test_all.sh check    lint, the unit tests of Rust and Erlang, one suite
#   bash tools/test_all.sh erlang   EUnit and the suites of both tiers
#
# Continues after a failure, repeats the failures at the end (so that a truncated log still shows them),
# prints a table, and as its last line
#
#   N passed, N failed[, N skipped]
#
# where a lint step, a build and a test case count one each. A part that ends
# badly without naming a failed case counts as one failure.
set -u

root=$(CDPATH='' cd -- "$(dirname -- "$0")/.." && pwd -P)
cd "$root" || exit 1

target=${CARGO_TARGET_DIR:-target}
case $target in /*) ;; *) target=$root/$target ;; esac
library_target=${BARREL_P2P_TARGET_DIR:-$target}
if cargo=$(sh native/build.sh --find-cargo); then PATH=$(dirname -- "$cargo"):$PATH; fi
unset BARREL_P2P_NIF

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
touch "$work/rows" "$work/failures" "$work/briefs"
niceness=0
compiled=""

# row NAME PASSED FAILED SKIPPED EXIT_CODE SECONDS
row() {
    local bad=$3
    if [ "$5" -ne 0 ] && [ "$bad" -eq 0 ]; then bad=1; fi
    if [ "$2" -eq 0 ] && [ "$bad" -eq 0 ] && [ "$4" -eq 0 ]; then bad=1; fi
    printf '%-22s %6d passed %5d failed %5d skipped %6d s\n' "$1" "$2" "$bad" "$4" "$6" >>"$work/rows"
}

# run LOG COMMAND...: the output goes to the terminal and, without colours, to LOG.
run() {
    local log=$1 code
    shift
    echo
    echo "==> $*"
    nice -n $niceness "$@" 2>&1 | tee "$log.raw"
    code=${PIPESTATUS[0]}
    LC_ALL=C sed $'s/\033\\[[0-9;]*m//g' "$log.raw" >"$log"
    return "$code"
}

# beside NAME NICENESS FUNCTION...: runs the function in the background, until `finish NAME'.
beside() {
    local name=$1 niceness=$2
    shift 2
    {
        # Ctrl-C must end it, too.
        trap - INT
        "$@"
        touch "$work/$name.ended"
    } >"$work/$name.output" 2>&1 &
    echo $! >"$work/$name.pid"
}

# finish NAME: waits for that function and prints its output.
finish() {
    wait "$(cat "$work/$1.pid")"
    cat "$work/$1.output"
    [ -f "$work/$1.ended" ] || row "$1, not finished" 0 1 0 1 0
}

# sum LOG REGEX: adds up what the one group of REGEX matches.
sum() {
    sed -nE "s/$2/\\1/p" "$1" | awk '{ n += $1 } END { print n + 0 }'
}

# save_failures NAME LOG FROM TO: saves the failure reports in LOG for the end. A report runs from a
# line that matches FROM to one that matches TO. Reports share 40 lines, at most 20 each. If
# there is no report, the last lines of the log are saved.
save_failures() {
    local output briefs
    output=$(awk -v from="$3" -v to="$4" '
        $0 ~ from { if ($0 in known) { n = 0; next } known[$0] = 1; lines[n = ++all] = 0 }
        n && $0 ~ to && $0 !~ from { n = 0 }
        n && lines[n] < 20 { text[n, lines[n]++] = substr($0, 1, 200) }
        END {
            each = all > 40 ? 1 : int(40 / (all ? all : 1))
            for (n = 1; n <= all && n <= 40; n++)
                for (i = 0; i < lines[n] && i < each; i++) print "    " text[n, i]
            if (all > 40) print "    and " all - 40 " more"
        }' "$2")
    if [ -z "$output" ]; then output=$(tail -n 20 "$2" | cut -c 1-200 | sed 's/^/    /'); fi
    printf '\n==> failed in %s:\n%s\n' "$1" "$output" >>"$work/failures"
    # One line for each report, which even the last screen of a log shows.
    briefs=$(sed -n 's/^%%% in brief: //p' "$2")
    if [ -z "$briefs" ]; then
        briefs=$(printf '%s\n' "$output" | sed 's/^    //' | awk -v from="$3" '
            NR > 1 && $0 ~ from { print "" }
            { gsub(/ +/, " "); printf "%s ", $0 }')
    fi
    printf '%s\n' "$briefs" | cut -c 1-500 | sed 's/^/FAILED: /' >>"$work/briefs"
}

# lint PART: `rust' or `erlang'.
lint() {
    local from=$SECONDS code log=$work/lint.$1
    : >"$log.steps"
    run "$log" sh tools/lint.sh "$log.steps" "$1"
    code=$?
    [ $code -eq 0 ] || save_failures "lint of $1" "$log" '^==> lint: .* FAILED$' '^==> lint: '
    row "lint of $1" "$(grep -c '^passed' "$log.steps")" "$(grep -c '^failed' "$log.steps")" 0 $code $((SECONDS - from))
}

# rust_tests TIER
rust_tests() {
    local from=$SECONDS code passed failed skipped log=$work/cargo
    local names='^ +(FAIL|TIMEOUT|SIG[A-Z]+|ABORT|LEAK-FAIL) \\[|^test .* FAILED$|^ *thread .* panicked at '
    local rest='^ *$|^ *std(out|err) |^ *stack backtrace:|^ *note: '
    run "$log" bash tools/rust_tests.sh "$1"
    code=$?
    [ $code -eq 0 ] || save_failures cargo "$log" "$names" "$rest"
    if grep -q '^ *Summary ' "$log"; then
        passed=$(sum "$log" '^ *Summary .* ([0-9]+) passed.*')
        failed=$(sum "$log" '^ *Summary .* ([0-9]+) failed.*')
        failed=$((failed + $(sum "$log" '^ *Summary .* ([0-9]+) timed out.*')))
        # The figure of nextest includes the other tier.
        skipped=$(($(bash tools/rust_tests.sh "$1" --list | wc -l) - passed - failed))
    else
        passed=$(sum "$log" '^test result: .* ([0-9]+) passed;.*')
        failed=$(sum "$log" '^test result: .* ([0-9]+) failed;.*')
        skipped=$(sum "$log" '^test result: .* ([0-9]+) ignored;.*')
    fi
    row cargo "$passed" "$failed" "$skipped" $code $((SECONDS - from))
}

# build NAME COMMAND...: counts one.
build() {
    local from=$SECONDS name=$1 log=$work/build.$1
    shift
    if run "$log" "$@"; then
        row "$name" 1 0 0 0 $((SECONDS - from))
    else
        save_failures "$name" "$log" '[Ee]rror(\\[E[0-9]+\\])?:|===> Compiling .* failed' '^ *$'
        row "$name" 0 1 0 1 $((SECONDS - from))
    fi
}

# cargo leaves a processor unused for long, so the Erlang tests compile beside it. The parts that follow find both built.
build_library() {
    beside beams 10 build "Erlang tests" env root="$root" bash -c '. tools/erlang_tests.sh && build_beams'
    build "native library" rebar3 compile
    finish beams
}

# The programs that suites need.
# With the example, cargo selects the features of dependencies that the Rust tests have, and shares their build.
build_programs() {
    build "programs of the tests" cargo build --workspace --all-features --locked --lib --bins --example attack
}

build_programs_and_rust_tests() {
    build_programs
    build "Rust tests" bash tools/rust_tests.sh fast --build
}

# build_all FUNCTION: that function builds the programs, beside the library. All builds end before
# the first node starts, because a compiler would take its processor time.
build_all() {
    beside programs 0 "$1"
    build_library
    finish programs
    compiled=$SECONDS
    export BARREL_P2P_SIM=$target/debug/barrel_sim BARREL_P2P_IMPAIR=$target/debug/barrel_impair
    export BARREL_P2P_PAST=$target/debug/barrel_past
    export BARREL_P2P_NIF_FAULTS=$target/debug/libbarrel_p2p_nif.so BARREL_P2P_ATTACKER=$target/debug/examples/attack
}

# ct/support/user_build.erl compiles the library again, with the same dependencies.
copy_build_for_packaging() {
    if [ ! -d target/packaging ] && [ "$library_target" != "$target" ]; then
        mkdir -p target && cp -Rp "$library_target" target/packaging
    fi
}

# The commands share a lock of cargo, so they run in turn. rust_tests reports a failed build.
lint_rust_and_build_units() {
    lint rust
    run "$work/cargo.build" bash tools/rust_tests.sh units --build
}

lint_erlang() {
    # The library is built. With a low priority, cargo would hold its lock for long.
    BARREL_P2P_PREBUILT=$root/priv/barrel_p2p_nif.so lint erlang
}

# erlang_tests SCRIPT ARGUMENT...: `eunit' or `ct'.
erlang_tests() {
    local from=$SECONDS script=$1 code log=$work/$1
    shift
    run "$log" bash "tools/$script.sh" "$@"
    code=$?
    grep -v ' ==> *$' "$log" >"$log.failures"
    [ $code -eq 0 ] || save_failures "$script" "$log.failures" ' ==> .*: FAILED$' '^[.]*$|^%%% [^ ]*: '
    row "$script" \
        "$(sum "$log" '.*Passed ([0-9]+) tests.*')" \
        "$(sum "$log" '.*Failed ([0-9]+) tests.*')" \
        "$(sum "$log" '.*Skipped ([0-9]+) tests.*')" $code $((SECONDS - from))
}

# Each figure of the simulator's table counts as one. Runs mass joins, deploys and idle nodes in small clusters.
# `make prove' runs the other families, and `make sim' the large clusters.
simulator() {
    local from=$SECONDS code bad log=$work/sim
    run "$log" "$BARREL_P2P_SIM" --table --reduced --seeds 1 --rows H14,Y1,Q1
    code=$?
    bad=$(sum "$log" '^[0-9]+ figures, ([0-9]+) fail.*')
    [ $code -eq 0 ] || save_failures simulator "$log" 'FAIL|fails; again: |panicked at' '^'
    row simulator $(($(sum "$log" '^([0-9]+) figures, .*') - bad)) "$bad" 0 $code $((SECONDS - from))
}

# Tests with real nodes wait much and depend on timing, so they run in the foreground. The parts that only compute take
# the rest of the processors, with the lowest priority.
case ${1:-} in
    fast)
        build_all build_programs_and_rust_tests
        beside rust 19 rust_tests fast
        erlang_tests eunit
        finish rust
        erlang_tests ct --tier fast
        ;;
    slow)
        build_all build_programs_and_rust_tests
        copy_build_for_packaging
        beside simulator 19 simulator
        erlang_tests ct --tier slow
        finish simulator
        rust_tests slow
        ;;
    lint)
        beside rust 0 lint rust
        lint erlang
        finish rust
        ;;
    check)
        beside rust 19 lint_rust_and_build_units
        build_library
        beside erlang 19 lint_erlang
        erlang_tests eunit
        erlang_tests ct services
        finish rust
        rust_tests units
        finish erlang
        ;;
    erlang)
        build_all build_programs
        copy_build_for_packaging
        erlang_tests eunit
        erlang_tests ct
        ;;
    *)
        echo "usage: $0 fast | slow | lint | check | erlang" >&2
        exit 2
        ;;
esac

cat "$work/failures"
echo
cat "$work/briefs"
[ -z "$compiled" ] || echo "$compiled s of compiling, $((SECONDS - compiled)) s after compiling"
awk -f tools/total.awk "$work/rows"
