#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
#
# Builds the native library for users without Rust: for this platform, and for others whose compilers are installed.
#
#   sh tools/prebuilt.sh DIRECTORY [TARGET...]
#
# Writes an archive for each target, with the library and the licences of its crates, and SHA256SUMS. native/published.sh
# describes the names. With cargo-zigbuild and zig in PATH, a library needs only glibc 2.17; otherwise it needs the glibc
# of its linker. The default targets, with the Debian packages of those linkers:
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
library=$work/barrel_p2p_nif.so
old_glibc=2.17

# The name of an archive is a promise about sources and platform, so nothing else may decide them.
unset BARREL_P2P_PREBUILT BARREL_P2P_FEATURES TARGET_ARCH
cargo=$(sh "$root/native/build.sh" --find-cargo)
sources=$(sh "$root/native/build.sh" --sources)

fail() {
    echo "prebuilt: $*" >&2
    exit 1
}

has_standard_library() {
    [ -d "$("${RUSTC:-$(dirname -- "$cargo")/rustc}" --print sysroot)/lib/rustlib/$1/lib" ] || rustup target add "$1"
}

# system_compiler TARGET: the C compiler of this system that links for it.
system_compiler() {
    case "$1" in
        *-apple-darwin | "$(uname -m)"-*-gnu) echo cc ;;
        "$(uname -m)"-*-musl) echo musl-gcc ;;
        armv7-*) echo "arm-linux-${1##*-}-gcc" ;;
        *) echo "${1%%-*}-linux-${1##*-}-gcc" ;;
    esac
}

# zig_compiler TARGET: writes a C compiler for the old glibc, and prints its name. cargo rebuilds all when that name changes.
zig_compiler() {
    case "$1" in
        armv7-*) options="-mcpu=generic+v7a+vfp3-d32+thumb2-neon -target arm-linux-${1##*-}.$old_glibc" ;;
        *) options="-target ${1%%-*}-linux-${1##*-}.$old_glibc" ;;
    esac
    file=${BARREL_P2P_TARGET_DIR:-${CARGO_TARGET_DIR:-$root/target}}/zig/$1-cc
    mkdir -p "${file%/*}"
    printf '#!/bin/sh\nexec cargo-zigbuild zig cc -- %s "$@"\n' "$options" >"$file"
    chmod +x "$file"
    echo "$(CDPATH='' cd -- "${file%/*}" && pwd -P)/${file##*/}"
}

# build TARGET COMPILER
build() (
    variable=CARGO_TARGET_$(echo "$1" | tr 'a-z-' 'A-Z_')_LINKER
    case "$2" in
        # Naming the default would make cargo rebuild the build scripts that all targets share. For musl build.sh has its own.
        cc | *musl-gcc) ;;
        *) export "$variable=$2" "CC_$(echo "$1" | tr - _)=$2" ;;
    esac
    export MACOSX_DEPLOYMENT_TARGET=11.0 CARGO_BUILD_TARGET="$1" CARGO_PROFILE_RELEASE_STRIP=symbols
    BARREL_P2P_NIF_OUT=$library BARREL_P2P_FROM_SOURCE=yes sh "$root/native/build.sh"
)

# loads TARGET COMPILER: proves that a program can load the library, where programs of that target run.
loads() {
    case "$1" in
        *-apple-darwin) return 0 ;;
        "$(uname -m)"-*) run="" ;;
        *)
            [ -d "/usr/${1%%-*}-linux-gnu" ] && command -v "qemu-${1%%-*}" >/dev/null 2>&1 || return 0
            run="qemu-${1%%-*} -L /usr/${1%%-*}-linux-gnu"
            ;;
    esac
    # functions of the VM
    nm -D --undefined-only "$library" | sed -n 's/^ *U \(enif_[a-z0-9_]*\)$/void \1(void) {}/p' >"$work/vm.c"
    "$2" -rdynamic -o "$work/load" "$root/tools/load.c" "$work/vm.c" -ldl
    $run "$work/load" "$library"
}

# pack TARGET
pack() {
    case "$1" in
        *-apple-darwin) platform=macos-${1%%-*} ;;
        *-musl*) platform=linux-${1%%-*}-musl ;;
        *) platform=linux-${1%%-*}-glibc ;;
    esac
    found=$(sh "$root/native/build.sh" --platform "$library")
    [ "$found" = "$platform" ] || fail "the library for $1 is one for $found"
    case "$platform" in
        *-glibc) name=$platform$(grep -ao 'GLIBC_2\.[0-9.]*' "$library" | sed 's/GLIBC_//' | sort -t . -k 2n | tail -n 1) ;;
        *) name=$platform ;;
    esac
    sh "$root/tools/notices.sh" "$1" >"$work/barrel_p2p_nif.NOTICES"
    rm -f "$out/$platform"*.tar.gz
    COPYFILE_DISABLE=1 tar -C "$work" -czf "$out/$name.tar.gz" barrel_p2p_nif.so barrel_p2p_nif.NOTICES
    (cd "$out" && { echo "$sources  sources" && $(command -v sha256sum || echo shasum -a 256) -- *.tar.gz; } >SHA256SUMS)
    echo "prebuilt: $out/$name.tar.gz"
}

if [ -f "$out/SHA256SUMS" ] && ! grep -qx "$sources  sources" "$out/SHA256SUMS"; then
    fail "$out has libraries of other sources: empty it, or name another directory"
fi
for target; do
    compiler=$(system_compiler "$target")
    case "$target" in *-linux-gnu*) if command -v cargo-zigbuild >/dev/null; then compiler=$(zig_compiler "$target"); fi ;; esac
    if ! command -v "$compiler" >/dev/null 2>&1; then
        echo "prebuilt: none for $target: there is no $compiler"
    elif ! has_standard_library "$target"; then
        echo "prebuilt: none for $target: its standard library cannot be installed"
    else
        build "$target" "$compiler"
        loads "$target" "$compiler"
        pack "$target"
    fi
done
