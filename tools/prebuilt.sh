#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
#
# Builds the native library for users without Rust: for this platform, and for others whose compilers are installed.
#
#   sh tools/prebuilt.sh DIRECTORY [TARGET...]
#
# The names say what a library needs: linux-x86_64-glibc2.34.so, linux-x86_64-musl.so. native/build.sh chooses by them.
# A newer glibc works too. The default targets, with the Debian packages of their linkers:
#
#   x86_64-unknown-linux-gnu    gcc
#   x86_64-unknown-linux-musl   musl-tools
#   aarch64-unknown-linux-gnu   gcc-aarch64-linux-gnu
set -eu

root=$(CDPATH='' cd -- "$(dirname -- "$0")/.." && pwd -P)
out=${1:?usage: $0 DIRECTORY [TARGET...]}
shift
[ $# -gt 0 ] || set -- x86_64-unknown-linux-gnu x86_64-unknown-linux-musl aarch64-unknown-linux-gnu
mkdir -p "$out"
out=$(CDPATH='' cd -- "$out" && pwd -P)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# Build from source, even if the environment names a prebuilt library.
toolchain() {
    [ -z "${BARREL_P2P_PREBUILT:-}" ] || return 0
    cargo=$(sh "$root/native/build.sh" --find-cargo) || exit 1
    [ -d "$("$(dirname -- "$cargo")/rustc" --print sysroot)/lib/rustlib/$1/lib" ] || rustup target add "$1"
}

# compiler TARGET: the C compiler that links for it.
compiler() {
    case "$1" in
        "$(uname -m)"-*-gnu) echo cc ;;
        "$(uname -m)"-*-musl) echo musl-gcc ;;
        *) echo "${1%%-*}-linux-${1##*-}-gcc" ;;
    esac
}

# loads TARGET COMPILER: proves that a program can load the library, where programs of that target run.
loads() {
    case "$1" in
        "$(uname -m)"-*) run="" ;;
        *) command -v "qemu-${1%%-*}" >/dev/null 2>&1 || return 0; run="qemu-${1%%-*} -L /usr/${1%%-*}-linux-gnu" ;;
    esac
    # functions of the VM
    nm -D --undefined-only "$work/library.so" | sed -n 's/^ *U \(enif_[a-z0-9_]*\)$/void \1(void) {}/p' >"$work/vm.c"
    "$2" -rdynamic -o "$work/load" "$root/tools/load.c" "$work/vm.c"
    $run "$work/load" "$work/library.so"
}

for target; do
    linker=$(compiler "$target")
    if ! command -v "$linker" >/dev/null 2>&1; then
        echo "prebuilt: none for $target: there is no $linker"
        continue
    fi
    if ! toolchain "$target"; then
        echo "prebuilt: none for $target: its standard library cannot be installed"
        continue
    fi
    case "$target" in
        # build.sh has its own
        *-musl) set_linker="" ;;
        # cc is the default. Naming it would make cargo rebuild the build scripts that all targets share.
        "$(uname -m)"-*) set_linker="" ;;
        *) set_linker=CARGO_TARGET_$(echo "$target" | tr 'a-z-' 'A-Z_')_LINKER=$linker ;;
    esac
    env $set_linker CARGO_BUILD_TARGET="$target" CARGO_PROFILE_RELEASE_STRIP=symbols \
        BARREL_P2P_NIF_OUT="$work/library.so" BARREL_P2P_FROM_SOURCE=yes sh "$root/native/build.sh"
    loads "$target" "$linker"
    case "$target" in
        *-musl) libc=musl ;;
        *) libc=glibc$(grep -ao 'GLIBC_2\.[0-9.]*' "$work/library.so" | sed 's/GLIBC_//' | sort -t . -k 2n | tail -n 1) ;;
    esac
    name=linux-${target%%-*}-$libc.so
    rm -f "$out/linux-${target%%-*}-${libc%%[0-9]*}"*.so
    mv "$work/library.so" "$out/$name"
    echo "prebuilt: $out/$name"
done
