#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Runs Common Test suites side by side, each in a VM of its own. Prints the failures and one summary for each suite.
#
#   bash tools/ct.sh                 all suites of ct/
#   bash tools/ct.sh carrier maps    these suites
set -eu

root=$(CDPATH='' cd -- "$(dirname -- "$0")/.." && pwd -P)
cd "$root"
. tools/erlang_tests.sh

suites=()
for name in "${@:-*}"; do
    # shellcheck disable=SC2206 # a pattern
    found=(ct/*/${name%_SUITE}_SUITE.erl)
    if [ ! -f "${found[0]}" ]; then
        echo "ct: there is no suite $name in ct/" >&2
        exit 2
    fi
    suites+=("${found[@]}")
done

sh native/build.sh
build_beams
# The largest source first, so that the short suites fill the end of the run.
# shellcheck disable=SC2012 # plain file names
ls -S "${suites[@]}" | sed -E 's|.*/(.*)\.erl|\1 \1|' | run_vms suite_runner
