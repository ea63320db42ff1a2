#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
#
# Places the Rust core at priv/barrel_p2p_nif.so: the published library of these sources and this platform, or else
# one that cargo builds. Works in a checkout, as a dependency of rebar3 or mix, in _checkouts and in an unpacked package.
#
#   sh native/build.sh                 download or build, then copy to priv/ when it changed
#   sh native/build.sh --find-cargo    print the cargo that would be used
#   sh native/build.sh --rust-version  print the Rust version that is needed
#   sh native/build.sh --sources       print the checksum of the Rust sources
#   sh native/build.sh --platform FILE print the platform of a library
#
# Environment:
#   BARREL_P2P_TARGET_DIR    where cargo builds (else CARGO_TARGET_DIR, else target/)
#   BARREL_P2P_NIF_OUT       where the library goes (else priv/barrel_p2p_nif.so)
#   BARREL_P2P_FEATURES      cargo features, only together with BARREL_P2P_NIF_OUT
#   BARREL_P2P_PREBUILT      a library built elsewhere: copied, nothing is built
#   BARREL_P2P_FROM_SOURCE   any value: build, though a published library fits
#   BARREL_P2P_DOWNLOAD_URL  a mirror of the published libraries
set -eu

root=$(CDPATH='' cd -- "$(dirname -- "$0")/.." && pwd -P)
needed=$(sed -n 's/^rust-version *= *"\([0-9.]*\)".*/\1/p' "$root/Cargo.toml" | head -n 1)
cache=${XDG_CACHE_HOME:-${HOME:+$HOME/.cache}}
cache=${cache:+$cache/barrel_p2p}

say() {
    echo "barrel_p2p: $*" >&2
}

fail() {
    say "$@"
    exit 1
}

# at_least HAVE WANT: compares dotted versions, three numbers at most.
at_least() {
    awk -v have="$1" -v want="$2" 'BEGIN {
        split(have, h, "."); split(want, w, ".")
        for (i = 1; i <= 3; i++) {
            if (h[i] + 0 > w[i] + 0) exit 0
            if (h[i] + 0 < w[i] + 0) exit 1
        }
        exit 0
    }'
}

# sha256 FILE...: prints a line `SUM  FILE' for each. macOS has only shasum.
sha256() {
    if command -v sha256sum >/dev/null; then
        sha256sum "$@"
    elif command -v shasum >/dev/null; then
        shasum -a 256 "$@"
    else
        fail "checksums need the program sha256sum or shasum: install one of them"
    fi
}

# Sets $source_sums to the sums of the files that the library is made of, and $sources to the sum of that list.
sum_sources() {
    source_sums=$(
        cd "$root"
        IFS='
'
        # shellcheck disable=SC2046 # one name in a line
        sha256 $({
            find native -type f \( -path '*/src/*.rs' -o -name build.rs -o -name Cargo.toml \) &&
                for file in Cargo.toml Cargo.lock; do [ ! -f $file ] || echo $file; done
        } | grep -Ev '^native/barrel_(bench|impair|sim)/|/\.' | LC_ALL=C sort)
    )
    sources=$(printf '%s\n' "$source_sums" | sha256)
    sources=${sources%% *}
}

. "$root/native/platform.sh"
. "$root/native/published.sh"
. "$root/native/cargo.sh"
. "$root/native/install.sh"

case "${1:-}" in
    --rust-version) echo "$needed"; exit 0 ;;
    --find-cargo) find_cargo || no_cargo; echo "$cargo"; exit 0 ;;
    --sources) sum_sources; echo "$sources"; exit 0 ;;
    --platform) file_platform "${2:?a file is needed}"; exit 0 ;;
    "") ;;
    *) echo "usage: $0 [--find-cargo | --rust-version | --sources | --platform FILE]" >&2; exit 2 ;;
esac

# The profile `stub' of this project (see rebar.config) put the C stub into
# its own priv directory just now, and wants nothing from Rust.
if [ -n "${REBAR_BUILD_DIR:-}" ] && [ -f "$REBAR_BUILD_DIR/lib/barrel_p2p/priv/STUB" ]; then
    exit 0
fi

case "$(uname -s)" in
    MINGW* | MSYS* | CYGWIN*) fail "Windows is not supported: use WSL 2" ;;
esac

# `temporary' is the file that is being written.
scratch=$(mktemp -d "${TMPDIR:-/tmp}/barrel_p2p.XXXXXX")
temporary=""
trap 'rm -rf "$scratch" ${temporary:+"$temporary"}' EXIT
trap 'exit 1' HUP INT TERM

features=${BARREL_P2P_FEATURES:-}
sum_sources
if [ -n "${BARREL_P2P_PREBUILT:-}" ]; then
    [ -f "$BARREL_P2P_PREBUILT" ] || fail "BARREL_P2P_PREBUILT names $BARREL_P2P_PREBUILT, and there is no such file in $(pwd)"
    install_library "$BARREL_P2P_PREBUILT"
    exit 0
fi
if [ -n "$features" ] && [ -z "${BARREL_P2P_NIF_OUT:-}" ]; then
    fail "BARREL_P2P_FEATURES=$features needs BARREL_P2P_NIF_OUT: such a library must not be taken for the real one"
fi

# Both leave the library in $scratch.
[ -n "${BARREL_P2P_FROM_SOURCE:-}$features" ] || unpack_published
[ -f "$scratch/barrel_p2p_nif.so" ] || build_from_source
install_library "$scratch/barrel_p2p_nif.so"
