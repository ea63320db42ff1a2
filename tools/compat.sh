#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Runs the suites that need the released versions: their data, their public functions, one
# cluster of both, an upgrade in place. A release is taken from the history of this checkout and
# built once, in a cache directory; BARREL_P2P_RELEASE_CACHE names another one.
#
#   bash tools/compat.sh              all releases
#   bash tools/compat.sh COMMIT...    these releases
set -eu

releases=(
    3a7d25a42e8caa04c6e48fda5ac80cae56eeae4d
    84335d5f7f96ff5954b5017bad1b8a38265ca9c6
    c2d19adbfb2ba81ac0c206522e830ad378e6ae1c
    a35b11cc74a324c6edb5d121c2870d7433b555e7
)
root=$(CDPATH='' cd -- "$(dirname -- "$0")/.." && pwd -P)
cache=$(realpath -m -- "${BARREL_P2P_RELEASE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/barrel_p2p/released}")
cd "$root"

# Prints the full hash of the release whose hash begins with $1.
find_release() {
    local release
    for release in "${releases[@]}"; do
        if [[ -n $1 && $release == "$1"* ]]; then
            echo "$release"
            return
        fi
    done
    echo "compat: '$1' is not a released commit; these are:$(printf ' %.7s' "${releases[@]}")" >&2
    exit 2
}

build_release() {
    local built=$cache/$1
    mkdir -p "$cache"
    exec 9>"$built.lock"
    flock 9
    if [ ! -e "$built/complete" ]; then
        if ! git cat-file -e "$1^{commit}" 2>/dev/null; then
            echo "compat: the history of this checkout does not reach the release ${1:0:7}: git fetch --unshallow" >&2
            exit 1
        fi
        rm -rf "$built"
        mkdir -p "$built"
        git archive "$1" | tar -x -C "$built"
        # Build the released sources, whatever the environment sets for this checkout.
        (cd "$built" && env -u BARREL_P2P_PREBUILT -u BARREL_P2P_NIF -u BARREL_P2P_NIF_OUT -u CARGO_TARGET_DIR -u BARREL_P2P_TARGET_DIR \
            rebar3 compile)
        # The build directory takes a gigabyte and is no longer needed.
        rm -rf "$built/target"
        touch "$built/complete"
    fi
    flock -u 9
}

[ $# -gt 0 ] || set -- "${releases[@]}"
chosen=()
for commit in "$@"; do
    chosen+=("$(find_release "$commit")")
done

groups=""
for release in "${chosen[@]}"; do
    build_release "$release"
    export "BARREL_P2P_RELEASED_${release:0:7}=$cache/$release/_build/default/lib/barrel_p2p"
    groups+=,release_${release:0:7}
done

# rebar3 takes groups for one suite only.
code=0
for suite in compat_SUITE mixed_cluster_SUITE mixed_maps_SUITE; do
    rebar3 ct --suite "ct/releases/$suite" --group "${groups#,}" || code=$?
done
# Earlier releases have no jobs.
if [[ $groups == *a35b11c* ]]; then
    rebar3 ct --suite ct/releases/mixed_jobs_SUITE || code=$?
fi
exit $code
