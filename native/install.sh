# shellcheck shell=sh
# SPDX-License-Identifier: Apache-2.0
#
# Part of build.sh: puts the library into a priv directory.
#
#   barrel_p2p_nif.so            the library of the last build
#   barrel_p2p_nif-PLATFORM.so   those of other platforms that use the same directory, such as a Mac and its container
#   barrel_p2p_nif.sources       the checksum of the Rust sources, which `doctor' compares with the loaded library
#   barrel_p2p_nif.NOTICES       the licences of the crates in a published library

# replace_file FROM TO MODE: the copy appears whole or not at all, and only when something changed. A node that runs
# keeps the file that it mapped.
replace_file() {
    ! cmp -s "$1" "$2" || return 0
    temporary="$2.$$.tmp"
    mkdir -p "$(dirname -- "$2")" && cp "$1" "$temporary" && chmod "$3" "$temporary" && mv -f "$temporary" "$2"
}

physical() {
    (CDPATH='' cd -- "$1" 2>/dev/null && pwd -P) || true
}

# Prints the directory in _build that needs a priv of its own, or nothing. Both tools link priv to the sources. All
# targets of a mix project share those, and they may be read-only.
private_build() {
    if [ -n "${REBAR_BARE_COMPILER_OUTPUT_DIR:-}" ]; then
        [ "$(physical "$REBAR_BARE_COMPILER_OUTPUT_DIR")" = "$root" ] || echo "$REBAR_BARE_COMPILER_OUTPUT_DIR"
        return
    fi
    for build in "${REBAR_CHECKOUTS_OUT_DIR:-}/barrel_p2p" "${REBAR_DEPS_DIR:-}/barrel_p2p"; do
        [ -L "$build/priv" ] && [ "$(physical "$build/include")" = "$root/include" ] || continue
        if [ ! -w "$root/priv" ] || [ -d "$build/priv.local" ]; then
            echo "$build"
            return
        fi
    done
}

# Sets $priv. Before each compilation mix replaces priv with its own link, which would delete a directory of that name.
prepare_priv() {
    build=$(private_build)
    priv=${build:-$root}/priv
    [ -n "$build" ] && { [ -L "$priv" ] || [ ! -d "$priv" ]; } || return 0
    mkdir -p "$priv.local"
    for entry in "$root"/priv/*; do
        case "${entry##*/}" in barrel_p2p_nif* | '*') continue ;; esac
        rm -rf "$priv.local/${entry##*/}"
        cp -R "$entry" "$priv.local"
        chmod -R u+w "$priv.local/${entry##*/}"
    done
    rm -f "$priv"
    ln -s priv.local "$priv"
}

# keep_other_platforms LIBRARY: keeps the libraries that were built from the same sources.
keep_other_platforms() {
    if ! cmp -s "$1" "$priv/barrel_p2p_nif.so"; then
        new=$(file_platform "$1")
        if [ -f "$priv/barrel_p2p_nif.so" ]; then
            old=$(file_platform "$priv/barrel_p2p_nif.so")
            [ "$old" = "$new" ] || replace_file "$priv/barrel_p2p_nif.so" "$priv/barrel_p2p_nif-$old.so" 755
        fi
        rm -f "$priv/barrel_p2p_nif-$new.so"
    fi
    for kept in "$priv"/barrel_p2p_nif-*.so; do
        [ ! -f "$kept" ] || file_has "$kept" "$sources" || rm "$kept"
    done
}

# install_library LIBRARY
install_library() {
    if [ -n "${BARREL_P2P_NIF_OUT:-}" ]; then
        replace_file "$1" "$BARREL_P2P_NIF_OUT" 755
        return
    fi
    prepare_priv
    keep_other_platforms "$1"
    echo "$sources" >"$scratch/sources"
    replace_file "$1" "$priv/barrel_p2p_nif.so" 755 || fail "the library cannot be written to $priv: make room, or make it writable"
    replace_file "$scratch/sources" "$priv/barrel_p2p_nif.sources" 644
    [ ! -f "$scratch/barrel_p2p_nif.NOTICES" ] || replace_file "$scratch/barrel_p2p_nif.NOTICES" "$priv/barrel_p2p_nif.NOTICES" 644
}
