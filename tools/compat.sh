#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Runs ct/compat_SUITE beside nodes of the released version: its data, its public functions, one
# cluster of both, an upgrade in place. The release is taken from the history of this checkout and
# built once, in a cache directory; BARREL_P2P_RELEASE_CACHE names another one.
set -eu

release=3a7d25a42e8caa04c6e48fda5ac80cae56eeae4d
root=$(CDPATH='' cd -- "$(dirname -- "$0")/.." && pwd -P)
cache=$(realpath -m -- "${BARREL_P2P_RELEASE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/barrel_p2p/released}")
built=$cache/$release
cd "$root"

if ! git cat-file -e "$release^{commit}" 2>/dev/null; then
    echo "compat: the history of this checkout does not reach the release ${release:0:7}: git fetch --unshallow" >&2
    exit 1
fi

mkdir -p "$cache"
exec 9>"$built.lock"
flock 9
if [ ! -e "$built/complete" ]; then
    rm -rf "$built"
    mkdir -p "$built"
    git archive "$release" | tar -x -C "$built"
    # Build the released sources, whatever the environment sets for this checkout.
    (cd "$built" && env -u BARREL_P2P_PREBUILT -u BARREL_P2P_NIF -u BARREL_P2P_NIF_OUT -u CARGO_TARGET_DIR -u BARREL_P2P_TARGET_DIR \
        rebar3 compile)
    # The build directory takes a gigabyte and is no longer needed.
    rm -rf "$built/target"
    touch "$built/complete"
fi
flock -u 9

BARREL_P2P_RELEASED=$built/_build/default/lib/barrel_p2p exec rebar3 ct --suite ct/compat_SUITE
