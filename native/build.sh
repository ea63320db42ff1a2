#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
#
# Builds the Rust core and places it at priv/barrel_p2p_nif.so: the only glue
# between rebar3 and cargo. Works in a checkout, as a dependency of another
# rebar3 project, in _checkouts and in an unpacked package.
#
#   sh native/build.sh                build, then copy to priv/ when it changed
#   sh native/build.sh --find-cargo   print the cargo that would be used
#   sh native/build.sh --rust-version print the Rust version that is needed
#
# Environment:
#   BARREL_P2P_TARGET_DIR   where cargo builds (else CARGO_TARGET_DIR, else target/)
#   BARREL_P2P_NIF_OUT      where the library goes (else priv/barrel_p2p_nif.so)
#   BARREL_P2P_FEATURES     cargo features, only together with BARREL_P2P_NIF_OUT
#   BARREL_P2P_PREBUILT     a library built elsewhere: copied, nothing is built
#   BARREL_P2P_FROM_SOURCE  any value: build, though the package has a library that fits
set -eu

root=$(CDPATH='' cd -- "$(dirname -- "$0")/.." && pwd -P)
needed=$(sed -n 's/^rust-version *= *"\([0-9.]*\)".*/\1/p' "$root/Cargo.toml" | head -n 1)
found=""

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

# The rustc that this cargo is going to run.
rustc_of() {
    if [ -n "${RUSTC:-}" ]; then
        echo "$RUSTC"
    elif [ -x "$(dirname -- "$1")/rustc" ]; then
        echo "$(dirname -- "$1")/rustc"
    else
        command -v rustc || echo "$(dirname -- "$1")/rustc"
    fi
}

# Sets $cargo to the first cargo whose rustc is new enough; $found lists the others.
find_cargo() {
    for candidate in \
        "$(command -v cargo || true)" \
        "${CARGO_HOME:+$CARGO_HOME/bin/cargo}" \
        "${HOME:+$HOME/.cargo/bin/cargo}"
    do
        [ -n "$candidate" ] && [ -x "$candidate" ] || continue
        rustc=$(rustc_of "$candidate")
        if banner=$("$rustc" --version 2>&1); then
            version=$(echo "$banner" | sed -n 's/^rustc \([0-9][0-9.]*\).*/\1/p')
            if [ -n "$version" ] && at_least "$version" "$needed"; then
                cargo=$candidate
                return 0
            fi
        fi
        banner=$(echo "$banner" | head -n 1)
        case "$found" in
            *"$candidate ("*) ;;
            *) found="${found:+$found, }$candidate ($banner)" ;;
        esac
    done
    return 1
}

no_cargo() {
    cat >&2 <<MESSAGE
barrel_p2p: the Rust core cannot be built: Rust $needed or newer is needed.
  found:  ${found:-no cargo in PATH, \$CARGO_HOME/bin or ~/.cargo/bin}
  remedy: curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | sh -s -- -y --profile minimal
          rustup update stable   (when rustup is there already)
          make toolchain         (in a checkout of barrel_p2p)
MESSAGE
    exit 1
}

# A copy appears whole or not at all, and only when something changed: a node
# that runs keeps the file that it mapped.
install_library() {
    mkdir -p "$(dirname -- "$2")"
    if ! cmp -s "$1" "$2"; then
        temporary="$2.$$.tmp"
        trap 'rm -f "$temporary"' EXIT
        cp "$1" "$temporary"
        chmod 755 "$temporary"
        mv -f "$temporary" "$2"
    fi
}

# Prints the library of the package that fits this machine.
packaged_library() {
    [ -f "$root/prebuilt/SHA256SUMS" ] && [ "$(uname -s)" = Linux ] && [ -z "${CARGO_BUILD_TARGET:-}" ] || return 1
    machine=$(uname -m)
    if libc=$(getconf GNU_LIBC_VERSION 2>/dev/null); then
        # the processor may run programs of another size
        [ "$(getconf LONG_BIT)" = 64 ] || return 1
        for library in "$root/prebuilt/linux-$machine-glibc"*.so; do
            wanted=${library##*-glibc}
            if [ -f "$library" ] && at_least "${libc#glibc }" "${wanted%.so}"; then
                echo "$library"
                return 0
            fi
        done
        return 1
    fi
    library=$root/prebuilt/linux-$machine-musl.so
    [ -f "$library" ] && [ -f "/lib/ld-musl-$machine.so.1" ] && echo "$library"
}

# checksums_match LIBRARY: the sums cover the libraries and the sources that they were built from. `sha256sum -c' alone
# would accept a library whose line is missing or malformed.
checksums_match() (
    cd "$root" && sum=$(sha256sum "$1") && grep -qxF "$sum" prebuilt/SHA256SUMS && sha256sum -c prebuilt/SHA256SUMS
)

case "${1:-}" in
    --rust-version) echo "$needed"; exit 0 ;;
    --find-cargo) find_cargo || no_cargo; echo "$cargo"; exit 0 ;;
    "") ;;
    *) echo "usage: $0 [--find-cargo | --rust-version]" >&2; exit 2 ;;
esac

# The profile `stub' of this project (see rebar.config) put the C stub into
# its own priv directory just now, and wants nothing from Rust.
if [ -n "${REBAR_BUILD_DIR:-}" ] && [ -f "$REBAR_BUILD_DIR/lib/barrel_p2p/priv/STUB" ]; then
    exit 0
fi

output=${BARREL_P2P_NIF_OUT:-$root/priv/barrel_p2p_nif.so}

if [ -n "${BARREL_P2P_PREBUILT:-}" ]; then
    install_library "$BARREL_P2P_PREBUILT" "$output"
    exit 0
fi

features=${BARREL_P2P_FEATURES:-}
if [ -n "$features" ] && [ -z "${BARREL_P2P_NIF_OUT:-}" ]; then
    echo "barrel_p2p: BARREL_P2P_FEATURES=$features needs BARREL_P2P_NIF_OUT: such a library must not be taken for the real one" >&2
    exit 1
fi

if [ -z "${BARREL_P2P_FROM_SOURCE:-}$features" ] && library=$(packaged_library); then
    if checksums_match "${library#"$root/"}" >/dev/null 2>&1; then
        install_library "$library" "$output"
        exit 0
    fi
    echo "barrel_p2p: ${library#"$root/"} is not used, because it or the sources were changed; building from source" >&2
fi

find_cargo || no_cargo
# cargo must run the rustc whose version was checked.
PATH=$(dirname -- "$cargo"):$PATH
export PATH

target=${BARREL_P2P_TARGET_DIR:-${CARGO_TARGET_DIR:-$root/target}}
case "$target" in
    /*) ;;
    *) target=$(pwd)/$target ;;
esac

case "$(uname -s)" in
    Darwin) library=libbarrel_p2p_nif.dylib ;;
    *) library=libbarrel_p2p_nif.so ;;
esac

# Build with exactly the versions of Cargo.lock. In a package that file also lists the dependencies
# of crates that are not packed. cargo drops those, which --locked would refuse.
locked=--locked
[ -d "$root/native/barrel_bench" ] || locked=""

# linker_variable TRIPLE: the variable that names the linker for cargo.
linker_variable() {
    echo "CARGO_TARGET_$(echo "$1" | tr 'a-z-' 'A-Z_')_LINKER"
}

# musl_linker TRIPLE: on a system with glibc, a directory with a linker for musl. The library takes the unwinder of Rust, because
# libgcc_s of this system needs glibc, and the static libgcc for the arithmetic helpers that C code calls.
musl_linker() {
    name=${1%%-*}-linux-musl-gcc
    gcc=$(command -v "$name" || { [ "${1%%-*}" = "$(uname -m)" ] && command -v musl-gcc; }) || {
        echo "barrel_p2p: a library for $1 needs the linker $name (Debian: apt-get install musl-tools)" >&2
        exit 1
    }
    mkdir -p "$target/musl/$1"
    echo "INPUT($("$rustc" --print sysroot)/lib/rustlib/$1/lib/self-contained/libunwind.a -lgcc)" >"$target/musl/$1/libgcc_s.so"
    printf '#!/bin/sh\nexec "%s" -L"%s" "$@"\n' "$gcc" "$target/musl/$1" >"$target/musl/$1/musl-gcc"
    chmod +x "$target/musl/$1/musl-gcc"
    export "$(linker_variable "$1")=$target/musl/$1/musl-gcc"
}

# For musl rustc links everything statically by default, and then makes no shared libraries.
rustc=$(rustc_of "$cargo")
host=$("$rustc" -vV | sed -n 's/^host: //p')
triple=${CARGO_BUILD_TARGET:-$host}
shared=""
case "$triple" in
    *-musl*)
        case "$host" in
            *-musl*) ;;
            *) printenv "$(linker_variable "$triple")" >/dev/null || musl_linker "$triple" ;;
        esac
        flag="-C target-feature=-crt-static"
        # The variable has precedence over the configuration.
        if [ -n "${RUSTFLAGS:-}" ]; then
            export RUSTFLAGS="$RUSTFLAGS $flag"
        else
            shared="target.$triple.rustflags=\"$flag\""
        fi
        ;;
esac

(
    cd "$root"
    "$cargo" build --release $locked --package barrel_nif \
        --target-dir "$target" ${features:+--features "$features"} ${shared:+--config "$shared"}
)
install_library "$target${CARGO_BUILD_TARGET:+/$CARGO_BUILD_TARGET}/release/$library" "$output"
