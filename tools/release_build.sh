#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Builds a released version from the history of this checkout, once, and prints a directory for
# ERL_LIBS, which has barrel_p2p/ebin and barrel_p2p/priv. All other output goes to stderr.
#
#   bash tools/release_build.sh COMMIT    the release whose hash begins with COMMIT
#   bash tools/release_build.sh --list    print the hashes of all releases, the oldest first
#
# The builds stay in ~/.cache/barrel_p2p/released, or in BARREL_P2P_RELEASE_CACHE. All releases of
# OTP share a build, so make it with the oldest one that must load it.
set -eu

releases=(
    3a7d25a42e8caa04c6e48fda5ac80cae56eeae4d
    84335d5f7f96ff5954b5017bad1b8a38265ca9c6
    c2d19adbfb2ba81ac0c206522e830ad378e6ae1c
    a35b11cc74a324c6edb5d121c2870d7433b555e7
    c83933ae44754691a766a44f978309ff0f6ff2af
    eae519ad33dac048023a38c3f91a59e792ccf7d4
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
    echo "release_build: '$1' is not a released commit; these are:$(printf ' %.7s' "${releases[@]}")" >&2
    exit 2
}

# Builds the optimized library in the working directory, also below tools/quick.sh or tools/otp_root.sh.
compile_sources() {
    unset "${!BARREL_P2P_@}" "${!CARGO_PROFILE_@}" CARGO_TARGET_DIR REBAR_BASE_DIR REBAR_PROFILE ERL_LIBS
    rebar3 compile
}

build_release() {
    local built=$cache/$1
    mkdir -p "$cache"
    exec 9>"$built.lock"
    flock 9
    if [ ! -e "$built/complete" ]; then
        if ! git cat-file -e "$1^{commit}" 2>/dev/null; then
            echo "release_build: the history of this checkout does not reach the release ${1:0:7}: git fetch --unshallow" >&2
            exit 1
        fi
        rm -rf "$built"
        mkdir -p "$built"
        git archive "$1" | tar -x -C "$built"
        (cd "$built" && compile_sources)
        # The build directory takes a gigabyte and is no longer needed.
        rm -rf "$built/target"
        touch "$built/complete"
    fi
    flock -u 9
}

if [ $# -ne 1 ]; then
    echo "usage: $0 COMMIT | --list" >&2
    exit 2
fi
if [ "$1" = --list ]; then
    printf '%s\n' "${releases[@]}"
    exit 0
fi

release=$(find_release "$1")
build_release "$release" >&2
echo "$cache/$release/_build/default/lib"
