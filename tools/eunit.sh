#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Runs the EUnit tests of the folders of test/ side by side, each folder in a VM of its own. Prints the failures and one
# summary for each folder.
#
#   bash tools/eunit.sh                      all folders
#   bash tools/eunit.sh maps leader_tests    this folder, and the module barrel_p2p_leader_tests
#   bash tools/eunit.sh leader_tests:TEST    one function, with or without its suffix _test or _test_
set -eu

root=$(CDPATH='' cd -- "$(dirname -- "$0")/.." && pwd -P)
cd "$root"
. tools/erlang_tests.sh

# modules NAME: the test modules of that folder, or that module.
modules() {
    find test -name '*_tests.erl' \( -path "test/$1/*" -o -name "barrel_p2p_${1#barrel_p2p_}.erl" \) |
        sed -E 's|.*/(.*)\.erl|\1|' | sort | paste -s -d ' ' -
}

# The folders with the most modules first, so that the small ones fill the end of the run.
# shellcheck disable=SC2046 # plain names
[ $# -gt 0 ] || set -- $(find test -name '*_tests.erl' | cut -d / -f 2 | sort | uniq -c | sort -rn | awk '{ print $2 }')
jobs=()
for wanted in "$@"; do
    IFS=: read -r name only <<<"$wanted"
    found=$(modules "$name")
    if [ -z "$found" ]; then
        echo "eunit: there is no folder or module $name in test/" >&2
        exit 2
    fi
    jobs+=("$name${only:+.$only} ${only:+only $only }$found")
done

sh native/build.sh
build_beams
printf '%s\n' "${jobs[@]}" | run_vms eunit_runner
