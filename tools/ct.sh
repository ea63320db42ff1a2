#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Runs Common Test suites side by side, each in a VM of its own. Prints the failures and one summary for each suite.
#
#   bash tools/ct.sh                 all suites of ct/
#   bash tools/ct.sh --tier fast     the suites of a tier: `fast', `slow' or `ra'
#   bash tools/ct.sh carrier maps    these suites
#   bash tools/ct.sh maps:CASE       one case, in each group that has it
#
# The suites of the tier `ra' are skipped, unless tools/with_ra.sh runs this script.
set -eu

root=$(CDPATH='' cd -- "$(dirname -- "$0")/.." && pwd -P)
cd "$root"
. tools/erlang_tests.sh

if [ "${1:-}" = --tier ]; then
    suites=$(sh tools/suites.sh "${2:-}")
    if [ -z "$suites" ]; then
        echo "ct: no suite has the tier '${2:-}': name fast, slow or ra" >&2
        exit 2
    fi
    # shellcheck disable=SC2086 # plain names
    set -- $suites
fi

jobs=()
for wanted in "${@:-*}"; do
    IFS=: read -r name only <<<"$wanted"
    # shellcheck disable=SC2206 # a pattern
    found=(ct/*/${name%_SUITE}_SUITE.erl)
    if [ ! -f "${found[0]}" ]; then
        echo "ct: there is no suite $name in ct/" >&2
        exit 2
    fi
    for source in "${found[@]}"; do
        suite=$(basename "$source" .erl)
        bytes=$(wc -c <"$source" | tr -d ' ')
        jobs+=("$bytes $suite${only:+.$only} $suite${only:+ $only}")
    done
done

sh native/build.sh
build_beams
# The largest source first, so that the short suites fill the end of the run.
printf '%s\n' "${jobs[@]}" | sort -rn | cut -d ' ' -f 2- | run_vms suite_runner
