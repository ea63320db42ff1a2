#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Runs the suites that need the released versions: their data, their public functions, one
# cluster with the previous release, the refusal of the others. tools/release_build.sh lists and
# builds the releases.
#
#   bash tools/compat.sh              all releases
#   bash tools/compat.sh COMMIT...    these releases
set -eu

root=$(CDPATH='' cd -- "$(dirname -- "$0")/.." && pwd -P)
cd "$root"

# Prints the groups that the suite $1 has for the chosen releases, with commas between them.
groups_of() {
    local release groups=""
    for release in "${chosen[@]}"; do
        if grep -q "{release_$release," "ct/releases/$1.erl"; then
            groups+=,release_$release
        fi
    done
    echo "${groups#,}"
}

# shellcheck disable=SC2046 # a list of hashes
[ $# -gt 0 ] || set -- $(bash tools/release_build.sh --list)
chosen=()
for commit in "$@"; do
    libs=$(bash tools/release_build.sh "$commit")
    release=$(bash tools/release_build.sh --list | grep -m 1 "^$commit" | cut -c 1-7)
    export "BARREL_P2P_RELEASED_$release=$libs/barrel_p2p"
    chosen+=("$release")
done
# An older release is upgraded through the previous one.
libs=$(bash tools/release_build.sh "$(bash tools/release_build.sh --list | tail -n 1)")
export BARREL_P2P_RELEASED_PREVIOUS=$libs/barrel_p2p

# rebar3 takes groups for one suite only.
code=0
for suite in compat_SUITE older_releases_SUITE mixed_cluster_SUITE mixed_maps_SUITE mixed_jobs_SUITE; do
    groups=$(groups_of $suite)
    if [ -n "$groups" ]; then
        rebar3 ct --suite "ct/releases/$suite" --group "$groups" || code=$?
    fi
done
if [ -n "$(groups_of mixed_raft_SUITE)" ]; then
    if bash tools/with_ra.sh true; then
        bash tools/with_ra.sh bash tools/ct.sh mixed_raft || code=$?
    else
        echo "compat: mixed_raft_SUITE is skipped, because there is no ra" >&2
    fi
fi
exit $code
