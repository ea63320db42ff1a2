#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Plants each defect of histories/defects/defects.eterm in a copy of the library, and runs the plan or
# the test that must catch it: docs/contributing/histories.md. That must also pass without the defect.
#
#   bash tools/histories_planted.sh            all defects
#   bash tools/histories_planted.sh NAME...    these
#
# The outputs and histories go to _build/planted. Exits with 1 unless each defect is caught, with 2
# for a wrong argument, and with 3 if this machine cannot run histories.
set -euo pipefail

root=$(CDPATH='' cd -- "$(dirname -- "$0")/.." && pwd -P)
cd "$root"
. tools/erlang_tests.sh
unset SEED MINUTES FINDING
intact=$lib
results=$root/_build/planted

defects() {
    erl -noinput -pa "$intact/ebin" "$intact/ct" -run history_defects main "$@"
}

# run_test LIBRARY DIR RUNNER TEST: its output goes to DIR/output.txt.
run_test() {
    local lib=$1 logs=$2 runner=$3 test=$4 name only
    IFS=: read -r name only <<<"$test"
    mkdir -p "$logs"
    export lib logs
    case $runner in
        plan) HISTORIES_LIBRARY=$lib HISTORIES_DIR=$logs PLAN=histories/plans/$test.plan bash tools/histories.sh ;;
        eunit) run_vms eunit_runner <<<"$name only $only barrel_p2p_$name" ;;
        ct) run_vms suite_runner <<<"$name ${name}_SUITE $only" ;;
    esac >"$logs/output.txt" 2>&1
}

# judge NAME RUNNER TEST KIND: prints `caught', or what is wrong.
judge() {
    local name=$1 runner=$2 test=$3 kind=$4 dir=$results/$1
    local planted=$dir/lib/barrel_p2p
    rm -rf "$dir"
    mkdir -p "$dir/lib"
    cp -R "$intact" "$planted"
    if ! defects plant "$name" "$planted/ebin" >&2; then
        echo "does not apply"
    elif ! run_test "$intact" "$dir/without" "$runner" "$test"; then
        echo "fails without it"
    elif run_test "$planted" "$dir/with" "$runner" "$test"; then
        echo "missed"
    elif [ "$runner" = plan ] && ! grep -q "^    $kind (" "$dir/with/output.txt"; then
        echo "another finding"
    else
        echo "caught"
    fi
}

bash tools/histories.sh --check-machine
sh native/build.sh
build_beams
all=$(defects list)
# shellcheck disable=SC2046 # plain names
[ $# -gt 0 ] || set -- $(cut -d ' ' -f 1 <<<"$all")
for name in "$@"; do
    if ! cut -d ' ' -f 1 <<<"$all" | grep -qxF -- "$name"; then
        echo "histories: there is no defect $name in histories/defects/defects.eterm" >&2
        exit 2
    fi
done

caught=0
for name in "$@"; do
    read -r _ runner test kind < <(grep "^$name " <<<"$all")
    verdict=$(judge "$name" "$runner" "$test" "$kind")
    printf '%-30s %-16s %s\n' "$name" "$verdict" "$runner $test${kind:+: $kind}"
    [ "$verdict" != caught ] || caught=$((caught + 1))
done
echo "$caught of $# caught; the outputs are in $results"
[ "$caught" -eq $# ]
