#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Builds the previous release from the history of this checkout, once, and prints a directory for
# ERL_LIBS, which has barrel_p2p/ebin and barrel_p2p/priv. All other output goes to stderr.
#
# The build stays in ~/.cache/barrel_p2p/released, or in BARREL_P2P_RELEASE_CACHE. All releases of
# OTP share it, so make it with the oldest one that must load it.
set -eu

release=509d085df36635cfb3212af508628dc915aeb2e7
root=$(CDPATH='' cd -- "$(dirname -- "$0")/.." && pwd -P)
cache=$(realpath -m -- "${BARREL_P2P_RELEASE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/barrel_p2p/released}")
cd "$root"

# Builds the optimized library in the working directory, also below tools/quick.sh or tools/otp_root.sh.
compile_sources() {
    unset "${!BARREL_P2P_@}" "${!CARGO_PROFILE_@}" CARGO_TARGET_DIR REBAR_BASE_DIR REBAR_PROFILE ERL_LIBS
    rebar3 compile
}

build_release() {
    local built=$cache/$release
    mkdir -p "$cache"
    exec 9>"$built.lock"
    flock 9
    if [ ! -e "$built/complete" ]; then
        if ! git cat-file -e "$release^{commit}" 2>/dev/null; then
            echo "release_build: the history of this checkout does not reach the release ${release:0:7}: git fetch --unshallow" >&2
            exit 1
        fi
        rm -rf "$built"
        mkdir -p "$built"
        git archive "$release" | tar -x -C "$built"
        (cd "$built" && compile_sources)
        # The build directory takes a gigabyte and is no longer needed.
        rm -rf "$built/target"
        touch "$built/complete"
    fi
    flock -u 9
}

if [ $# -ne 0 ]; then
    echo "usage: $0" >&2
    exit 2
fi

build_release >&2
echo "$cache/$release/_build/default/lib"
