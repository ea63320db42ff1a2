#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# The whole test run: lint, cargo, the simulator, the C stub, EUnit, Common Test. Continues
# after a failure, repeats the failures at the end (so that a truncated log still shows them),
# prints a table, and as its last line
#
#   N passed, N failed[, N skipped]
#
# where a lint step, a build and a test case count one each. A part that ends
# badly without naming a failed case counts as one failure.
set -u

root=$(CDPATH='' cd -- "$(dirname -- "$0")/.." && pwd -P)
cd "$root" || exit 1

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
passed=0
failed=0
skipped=0
rows=()
failure_reports=()
unset BARREL_P2P_NIF

# row NAME PASSED FAILED SKIPPED EXIT_CODE SECONDS
row() {
    local bad=$3
    if [ "$5" -ne 0 ] && [ "$bad" -eq 0 ]; then bad=1; fi
    if [ "$2" -eq 0 ] && [ "$bad" -eq 0 ] && [ "$4" -eq 0 ]; then bad=1; fi
    passed=$((passed + $2))
    failed=$((failed + bad))
    skipped=$((skipped + $4))
    rows+=("$(printf '%-22s %6d passed %5d failed %5d skipped %6d s' "$1" "$2" "$bad" "$4" "$6")")
}

# run LOG COMMAND...: the output goes to the terminal and, without colours, to LOG.
run() {
    local log=$1 code
    shift
    echo
    echo "==> $*"
    "$@" 2>&1 | tee "$log.raw"
    code=${PIPESTATUS[0]}
    sed 's/\x1b\[[0-9;]*m//g' "$log.raw" >"$log"
    return "$code"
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
    failure_reports+=("$1:"$'\n'"$output")
}

# lint PART: `rust' or `erlang'.
lint() {
    local from=$SECONDS code
    : >"$work/lint.$1.rows"
    run "$work/lint.$1" sh tools/lint.sh "$work/lint.$1.rows" "$1"
    code=$?
    echo "$code $((SECONDS - from))" >"$work/lint.$1.end"
}

# Counts the steps of both parts. A part that did not finish is a failure.
lint_row() {
    local part code took worst=0 longest=0
    for part in rust erlang; do
        read -r code took <"$work/lint.$part.end" || code=1 took=0
        [ "$code" -eq 0 ] || save_failures "lint of $part" "$work/lint.$part" '^==> lint: .* FAILED$' '^==> lint: '
        [ "$code" -eq 0 ] || worst=1
        longest=$((took > longest ? took : longest))
    done
    cat "$work"/lint.*.rows >"$work/lint.rows"
    row lint "$(grep -c '^passed' "$work/lint.rows")" "$(grep -c '^failed' "$work/lint.rows")" 0 $worst $longest
}

cargo_tests() {
    local from=$SECONDS code cargo log=$work/cargo
    local names='^ +(FAIL|TIMEOUT|SIG[A-Z]+|ABORT|LEAK-FAIL) \\[|^test .* FAILED$|^ *thread .* panicked at '
    local rest='^ *$|^ *std(out|err) |^ *stack backtrace:|^ *note: '
    if ! cargo=$(sh native/build.sh --find-cargo); then
        row cargo 0 1 0 1 0
        return
    fi
    PATH=$(dirname -- "$cargo"):$PATH
    if cargo nextest --version >/dev/null 2>&1; then
        run "$log" cargo nextest run --workspace --all-features --locked --no-fail-fast
        code=$?
        [ $code -eq 0 ] || save_failures "cargo nextest" "$log" "$names" "$rest"
        row "cargo nextest" \
            "$(sum "$log" '^ *Summary .* ([0-9]+) passed.*')" \
            "$(($(sum "$log" '^ *Summary .* ([0-9]+) failed.*') + $(sum "$log" '^ *Summary .* ([0-9]+) timed out.*')))" \
            "$(sum "$log" '^ *Summary .* ([0-9]+) skipped.*')" $code $((SECONDS - from))
    else
        run "$log" cargo test --workspace --all-features --locked --no-fail-fast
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
    local from=$SECONDS name=$1
    shift
    if run "$work/build" "$@"; then
        row "$name" 1 0 0 0 $((SECONDS - from))
    else
        save_failures "$name" "$work/build" '[Ee]rror(\\[E[0-9]+\\])?:|===> Compiling .* failed' '^ *$'
        row "$name" 0 1 0 1 $((SECONDS - from))
    fi
}

# build_ahead PACKAGE...: programs that later parts need. Those parts report a failure.
build_ahead() {
    local cargo package
    cargo=$(sh native/build.sh --find-cargo) || return 0
    for package in "$@"; do
        PATH=$(dirname -- "$cargo"):$PATH nice "$cargo" build --quiet --release --locked --package "$package"
    done
}

eunit() {
    local from=$SECONDS code log=$work/eunit all bad cancelled ignored
    run "$log" rebar3 eunit
    code=$?
    [ $code -eq 0 ] || save_failures eunit "$log" '^  ([0-9]+[)] )?[a-z][^ ]*$|^  [0-9]+[)] ' '^ *$|^(Pending|Failures):|^Finished in|Output:'
    all=$(sum "$log" '^([0-9]+) tests?, .*')
    bad=$(sum "$log" '^[0-9]+ tests?, ([0-9]+) failures?.*')
    cancelled=$(sum "$log" '^[0-9]+ tests?, .* ([0-9]+) cancelled.*')
    ignored=$(sum "$log" '^[0-9]+ tests?, .* ([0-9]+) skipped.*')
    row eunit $((all - bad - ignored)) $((bad + cancelled)) "$ignored" $code $((SECONDS - from))
}

# Common Test waits most of the time, so it runs in five parts side by side, four of them in build
# directories of their own. Their suites are named here; all others are the first part.
beside_ct=(
    " carrier clusters deaths disks map_files maps ports races replica services "
    " boot cli identity membership metrics on_demand packaging relay replacement rotate streams "
    " controller dns_contacts epmd lan lifecycle mesh nat native_build netns path routers "
    " coordination examples frozen groups liveness name_conflicts newcomers restricted security weather "
)

ct() {
    local from=$SECONDS code=0 name file part log=$work/ct suites=() first="" running=()
    for file in ct/*/*_SUITE.erl; do
        name=$(basename "$file" _SUITE.erl)
        for part in "${!beside_ct[@]}"; do
            case ${beside_ct[$part]} in
                *" $name "*)
                    suites[part]+=,${file%.erl}
                    continue 2
                    ;;
            esac
        done
        first+=,${file%.erl}
    done
    for part in "${!beside_ct[@]}"; do
        REBAR_BASE_DIR=$root/_build/ct$part rebar3 ct --suite "${suites[$part]#,}" >"$work/ct.$part" 2>&1 &
        running+=($!)
    done
    run "$log" rebar3 ct --suite "${first#,}" || code=$?
    for part in "${!beside_ct[@]}"; do
        wait "${running[$part]}" || code=$?
        sed 's/\x1b\[[0-9;]*m//g' "$work/ct.$part" | tee -a "$log"
    done
    # includes cases that were skipped because their setup failed
    sed -E '/: SKIPPED$/ { N; s/(\n.*\{tc_auto_skip)/ AFTER A FAILURE\1/ }' "$log" | grep -v ' ==> *$' >"$log.failures"
    [ $code -eq 0 ] || save_failures "common test" "$log.failures" ' ==> .*: (FAILED|SKIPPED AFTER A FAILURE)$' '^[.]*$|^%%% [^ ]*: '
    row "common test" \
        "$(($(sum "$log" '^All ([0-9]+) tests? passed.*') + $(sum "$log" '.*Passed ([0-9]+) tests?.*')))" \
        "$(sum "$log" '^Failed ([0-9]+) tests?.*')" \
        "$(sum "$log" '.*Skipped ([0-9]+) \(.*')" $code $((SECONDS - from))
}

# Each figure of the simulator's table counts as one. Runs all families in small clusters,
# except C2, which measures time. `make sim' runs that and the large clusters.
simulator() {
    local from=$SECONDS code bad log=$work/sim
    run "$log" bash tools/sim.sh --table --reduced --seeds 1 --rows H1,H7,H12,H13,H14,P1,P6,P7,C3,M1,M2,D1
    code=$?
    bad=$(sum "$log" '^[0-9]+ figures, ([0-9]+) fail.*')
    [ $code -eq 0 ] || save_failures simulator "$log" 'FAIL|fails; again: |panicked at' '^'
    row simulator $(($(sum "$log" '^([0-9]+) figures, .*') - bad)) "$bad" 0 $code $((SECONDS - from))
}

# Linking the library and dialyzer use one processor each, and many tests wait.
lint rust >"$work/beside" 2>&1 &
beside=$!
build "native library" rebar3 compile
wait $beside
{
    lint erlang
    build_ahead barrel_sim barrel_impair
} >>"$work/beside" 2>&1 &
beside=$!
cargo_tests
simulator
wait $beside
cat "$work/beside"
lint_row
build "C stub" rebar3 as stub compile
eunit
ct

for report in ${failure_reports[@]+"${failure_reports[@]}"}; do
    printf '\n==> failed in %s\n' "$report"
done
echo
printf '%s\n' "${rows[@]}"
echo
line="$passed passed, $failed failed"
if [ "$skipped" -gt 0 ]; then line="$line, $skipped skipped"; fi
echo "$line"
[ "$failed" -eq 0 ]
