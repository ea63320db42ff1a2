# shellcheck shell=sh
# SPDX-License-Identifier: Apache-2.0
#
# Part of build.sh: the platform that the library is for. A platform is SYSTEM-PROCESSOR, and on Linux also -LIBC:
# linux-x86_64-glibc, linux-aarch64-musl, macos-aarch64.

# The processor of the VM. It differs from that of the machine in a 32-bit container and under Rosetta.
vm_processor() {
    if command -v erl >/dev/null; then
        processor=$(run_erlang erl +Q 1024 -noinput -boot no_dot_erlang -eval 'io:put_chars(erlang:system_info(system_architecture)), halt().')
    else
        processor=$(uname -m)
    fi
    case "$processor" in
        arm64* | aarch64-*) echo aarch64 ;;
        amd64*) echo x86_64 ;;
        # The VM of Debian's armhf says only `arm', and so does that of an ARMv6 board.
        arm*eabihf) case "$(uname -m)" in armv[56]*) echo arm ;; *) echo armv7 ;; esac ;;
        *) echo "${processor%%-*}" ;;
    esac
}

# The flags in the environment are for a node of the user, and Nerves points ERL_LIBS to code for the board.
run_erlang() (
    unset ERL_FLAGS ERL_AFLAGS ERL_ZFLAGS ERL_LIBS
    ERL_CRASH_DUMP_SECONDS=0 "$@"
)

# Prints CARGO_BUILD_TARGET, else `build.target' of the configuration files in cargo's order of precedence, or nothing.
cargo_target() {
    if [ -n "${CARGO_BUILD_TARGET:-}" ]; then
        echo "$CARGO_BUILD_TARGET"
        return
    fi
    set --
    directory=$root
    while :; do
        set -- "$@" "$directory/.cargo"
        [ -n "$directory" ] || break
        directory=${directory%/*}
    done
    for directory in "$@" "${CARGO_HOME:-${HOME:-}/.cargo}"; do
        for file in "$directory/config" "$directory/config.toml"; do
            [ -f "$file" ] || continue
            awk -F "[\"']" '
                { gsub(/[ \t\r]/, "") }
                /^\[/ { table = $0; sub(/#.*/, "", table) }
                table == "[build]" && /^target=/ || table == "" && /^build\.target=/ { print $2; found = 1; exit }
                END { exit !found }' "$file" && return
        done
    done
    return 0
}

# Prints the Rust target that the variables of Nerves describe, or nothing.
nerves_target() {
    [ -n "${TARGET_ARCH:-}" ] && [ -n "${TARGET_OS:-}" ] && [ -n "${TARGET_ABI:-}" ] || return 0
    case "$TARGET_ARCH/${TARGET_CPU:-}" in
        arm/cortex[_-]a*) processor=armv7 ;;
        riscv64/*) processor=riscv64gc ;;
        *) processor=$TARGET_ARCH ;;
    esac
    echo "$processor-unknown-$TARGET_OS-$TARGET_ABI"
}

# Sets $platform to that of the board or else of this VM, and $glibc to the version of glibc if that is known.
find_platform() {
    glibc=""
    platform=$(nerves_target)
    case "$platform/$(uname -s)" in
        *-linux-gnu/* | *-linux-gnueabihf/*) platform=linux-${platform%%-*}-glibc ;;
        *-linux-musl/* | *-linux-musleabihf/*) platform=linux-${platform%%-*}-musl ;;
        ?*/*) platform=${platform%/*} ;;
        /Darwin) platform=macos-$(vm_processor) ;;
        /Linux)
            platform=linux-$(vm_processor)
            if glibc=$(getconf GNU_LIBC_VERSION 2>/dev/null); then
                platform=$platform-glibc glibc=${glibc#glibc }
            elif ldd --version 2>&1 | grep -q musl; then
                platform=$platform-musl
            fi
            ;;
        *) platform=$(uname -s)-$(vm_processor) ;;
    esac
}

# file_platform FILE: by the header of a Mach-O or little-endian ELF file. Other files are `unknown'.
file_platform() {
    # shellcheck disable=SC2046 # one word for each byte
    set -- "$1" $(od -An -v -tx1 -N20 "$1")
    case "${2:-}${3:-}${4:-}${5:-}/${6:-}/${20:-}" in
        cffaedfe/07/*) echo macos-x86_64; return ;;
        cffaedfe/0c/*) echo macos-aarch64; return ;;
        7f454c46/*/3e) processor=x86_64 ;;
        7f454c46/*/b7) processor=aarch64 ;;
        7f454c46/*/28) processor=armv7 ;;
        7f454c46/*/f3) processor=riscv64gc ;;
        7f454c46/*/03) processor=i686 ;;
        *) echo unknown; return ;;
    esac
    if file_has "$1" GLIBC_2; then
        echo "linux-$processor-glibc"
    elif file_has "$1" FBSD_1; then
        echo "FreeBSD-$processor"
    else
        echo "linux-$processor-musl"
    fi
}

# file_has FILE TEXT: the grep of BusyBox ends a line at a zero byte, and that of macOS stumbles over invalid UTF-8.
file_has() {
    LC_ALL=C tr '\000' '\n' <"$1" 2>/dev/null | LC_ALL=C grep -qF "$2"
}
