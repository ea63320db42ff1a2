#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# The test runs of the Makefile, which starts them through tools/quick.sh:
#
#   bash tools/test_all.sh          lint, cargo, the simulator, EUnit, Common Test
#   bash tools/test_all.sh check    lint, the unit tests of Rust and Erlang, one suite
#   bash tools/test_all.sh erlang   EUnit and Common Test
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

# after NAME FUNCTION...: runs the function when that one has ended. Only its parent could `wait' for it.
after() {
    while [ ! -f "$work/$1.ended" ] && kill -0 "$(cat "$work/$1.pid")" 2>/dev/null; do sleep 1; done
    shift
    "$@"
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
    local output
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
    printf '%s\n' "$output" | sed 's/^    //' | awk -v from="$3" '
        NR > 1 && $0 ~ from { print "" }
        { gsub(/ +/, " "); printf "%s ", $0 }
        END { print "" }' | cut -c 1-500 >>"$work/briefs"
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

# cargo_tests TARGETS...
cargo_tests() {
    local from=$SECONDS code log=$work/cargo
    local names='^ +(FAIL|TIMEOUT|SIG[A-Z]+|ABORT|LEAK-FAIL) \\[|^test .* FAILED$|^ *thread .* panicked at '
    local rest='^ *$|^ *std(out|err) |^ *stack backtrace:|^ *note: '
    # The tests with sockets mostly wait.
    local threads=$((4 * $(getconf _NPROCESSORS_ONLN)))
    if cargo nextest --version >/dev/null 2>&1; then
        run "$log" cargo nextest run --workspace --all-features --locked --no-fail-fast --test-threads $threads "$@"
        code=$?
        [ $code -eq 0 ] || save_failures "cargo nextest" "$log" "$names" "$rest"
        row "cargo nextest" \
            "$(sum "$log" '^ *Summary .* ([0-9]+) passed.*')" \
            "$(($(sum "$log" '^ *Summary .* ([0-9]+) failed.*') + $(sum "$log" '^ *Summary .* ([0-9]+) timed out.*')))" \
            "$(sum "$log" '^ *Summary .* ([0-9]+) skipped.*')" $code $((SECONDS - from))
    else
        run "$log" cargo test --workspace --all-features --locked --no-fail-fast "$@" -- --test-threads $threads
        code=$?
        [ $code -eq 0 ] || save_failures "cargo test" "$log" "$names" "$rest"
        row "cargo test" \
            "$(sum "$log" '^test result: .* ([0-9]+) passed;.*')" \
            "$(sum "$log" '^test result: .* ([0-9]+) failed;.*')" \
            "$(sum "$log" '^test result: .* ([0-9]+) ignored;.*')" $code $((SECONDS - from))
    fi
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

# The programs that suites need. A suite that ran cargo itself would wait for the builds in the background.
# With the example, cargo selects the features of dependencies that the Rust tests have, and shares their build.
build_programs() {
    build "programs of the tests" cargo build --workspace --all-features --locked --lib --bins --example attack
}

use_programs() {
    finish programs
    # ct/support/user_build.erl compiles the library again, with the same dependencies.
    if [ ! -d target/packaging ] && [ "$library_target" != "$target" ]; then
        mkdir -p target && cp -Rp "$library_target" target/packaging
    fi
    export BARREL_P2P_SIM=$target/debug/barrel_sim BARREL_P2P_IMPAIR=$target/debug/barrel_impair
    export BARREL_P2P_PAST=$target/debug/barrel_past
    export BARREL_P2P_NIF_FAULTS=$target/debug/libbarrel_p2p_nif.so BARREL_P2P_ATTACKER=$target/debug/examples/attack
}

# prepare_rust TARGETS...: the commands share a lock of cargo, so they run in turn. The build is last, because it can use
# all processors that the suites leave at their end. cargo_tests reports a failed build.
prepare_rust() {
    lint rust
    run "$work/cargo.build" cargo test --workspace --all-features --locked --quiet --no-run "$@"
}

lint_erlang() {
    # The library is built. With a low priority, cargo would hold its lock for long.
    BARREL_P2P_PREBUILT=$root/priv/barrel_p2p_nif.so lint erlang
}

# erlang_tests SCRIPT NAME...: `eunit' or `ct'; all tests without a name.
erlang_tests() {
    local from=$SECONDS script=$1 code log=$work/$1
    shift
    run "$log" bash "tools/$script.sh" "$@"
    code=$?
    # includes cases that were skipped because their setup failed
    grep -v ' ==> *$' "$log" >"$log.failures"
    [ $code -eq 0 ] || save_failures "$script" "$log.failures" ' ==> .*: (FAILED|SKIPPED AFTER A FAILURE)$' '^[.]*$|^%%% [^ ]*: '
    row "$script" \
        "$(sum "$log" '.*Passed ([0-9]+) tests.*')" \
        "$(sum "$log" '.*Failed ([0-9]+) tests.*')" \
        "$(sum "$log" '.*Skipped ([0-9]+) tests.*')" $code $((SECONDS - from))
}

# Each figure of the simulator's table counts as one. Runs mass joins and deploys in small clusters.
# `make prove' runs the other families, and `make sim' the large clusters.
simulator() {
    local from=$SECONDS code bad log=$work/sim
    run "$log" "$BARREL_P2P_SIM" --table --reduced --seeds 1 --rows H14,Y1
    code=$?
    bad=$(sum "$log" '^[0-9]+ figures, ([0-9]+) fail.*')
    [ $code -eq 0 ] || save_failures simulator "$log" 'FAIL|fails; again: |panicked at' '^'
    row simulator $(($(sum "$log" '^([0-9]+) figures, .*') - bad)) "$bad" 0 $code $((SECONDS - from))
}

# Tests with real nodes wait much and depend on timing, so they run in the foreground. The parts that only compute take
# the rest of the processors, with the lowest priority.
case ${1:-all} in
    all)
        # Most runs are the first of their checkout, and an incremental build takes longer than a whole one.
        export CARGO_INCREMENTAL=0
        beside programs 10 build_programs
        build_library
        beside rust 19 after programs prepare_rust
        beside erlang 19 lint_erlang
        erlang_tests eunit
        use_programs
        erlang_tests ct
        beside simulator 19 simulator
        finish rust
        cargo_tests
        finish simulator
        finish erlang
        ;;
    check)
        # The NIF crate has no tests of its own, and links only in a VM.
        units=(--lib --bins --exclude barrel_nif)
        beside rust 19 prepare_rust "${units[@]}"
        build_library
        beside erlang 19 lint_erlang
        erlang_tests eunit
        erlang_tests ct services
        finish rust
        cargo_tests "${units[@]}"
        finish erlang
        ;;
    erlang)
        beside programs 10 build_programs
        build_library
        erlang_tests eunit
        use_programs
        erlang_tests ct
        ;;
    *)
        echo "usage: $0 [check | erlang]" >&2
        exit 2
        ;;
esac

cat "$work/failures"
echo
cat "$work/briefs"
awk '
    { print; passed += $(NF - 7); failed += $(NF - 5); skipped += $(NF - 3) }
    END {
        printf "\n%d passed, %d failed%s\n", passed, failed, skipped ? ", " skipped " skipped" : ""
        exit failed > 0
    }' "$work/rows"
