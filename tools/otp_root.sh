#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Runs a command on another release of OTP. Needs no root.
#
#   bash tools/otp_root.sh 28              EUnit and the suites of both tiers
#   bash tools/otp_root.sh 28 COMMAND...   that command, with this OTP first in PATH; rebar3 builds in _build/otp28
#   bash tools/otp_root.sh 28 --root       print the root directory of this OTP
#
# OTP_DIR names an installed OTP: a directory with bin/erl. Without it, micromamba installs the release from
# conda-forge into ~/.cache/barrel_p2p, once. If the rebar3 in PATH does not run on that release, apt downloads
# the one of Debian 13 there; on other systems, put one that runs into PATH.
# BARREL_P2P_OTP_CACHE names another cache directory, BARREL_P2P_DEBIAN_MIRROR another mirror for rebar3.
set -eu

root=$(CDPATH='' cd -- "$(dirname -- "$0")/.." && pwd -P)
cache=${BARREL_P2P_OTP_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/barrel_p2p}
case $cache in /*) ;; *) cache=$PWD/$cache ;; esac

fail() {
    echo "otp: $*" >&2
    exit 1
}

version=${1:-}
case $version in '' | *[!0-9]*) fail "name a release of OTP by its number: make otp OTP=28" ;; esac
shift

# install_once DIRECTORY FUNCTION: the function fills the directory.
install_once() (
    [ ! -f "$1/.installed" ] || exit 0
    mkdir -p "$cache"
    exec 9>"$1.lock"
    if command -v flock >/dev/null; then flock 9; fi
    [ ! -f "$1/.installed" ] || exit 0
    "$2" "$1" >&2
    touch "$1/.installed"
)

install_otp() {
    command -v micromamba >/dev/null || fail "there is no OTP $version: name one in OTP_DIR, or install micromamba"
    micromamba create --quiet --yes --prefix "$1" --override-channels --channel conda-forge "erlang=$version"
}

# conda-forge has no rebar3. That of Debian 13 is one script, compiled by OTP 27. apt fetches it with private package
# lists and checks its signatures.
install_rebar3() {
    local keys=/usr/share/keyrings/debian-archive-keyring.gpg
    command -v apt-get >/dev/null && [ -f $keys ] || fail "put a rebar3 that runs on OTP $version into PATH"
    mkdir -p "$1/apt/lists/partial" "$1/apt/archives/partial"
    cd "$1/apt"
    echo "deb [signed-by=$keys] ${BARREL_P2P_DEBIAN_MIRROR:-http://deb.debian.org/debian} trixie main" >sources.list
    local options=(-qq -o "Dir::Etc::SourceList=$PWD/sources.list" -o Dir::Etc::SourceParts=/dev/null
        -o "Dir::State::Lists=$PWD/lists" -o "Dir::Cache=$PWD")
    apt-get "${options[@]}" update
    apt-get "${options[@]}" download rebar3/trixie
    dpkg-deb --extract rebar3_*.deb files
    mv files/usr/bin/rebar3 "$1"
    cd "$1"
    rm -rf apt
}

# A rebar3 that fails to load writes a crash dump to its working directory.
rebar3_runs() (
    dir=$(mktemp -d)
    trap 'rm -rf "$dir"' EXIT
    cd "$dir" && rebar3 version >/dev/null 2>&1
)

# ask ERL EXPRESSION: prints a string.
ask() {
    "$1" -noinput -boot no_dot_erlang -eval "io:put_chars($2), halt()."
}

installed=${OTP_DIR:-$cache/otp$version}
[ -n "${OTP_DIR:-}" ] || install_once "$installed" install_otp
[ -x "$installed/bin/erl" ] || fail "there is no $installed/bin/erl"
found=$(ask "$installed/bin/erl" 'erlang:system_info(otp_release)')
[ "$found" = "$version" ] || fail "$installed has OTP $found, not $version"
# Only OTP's own programs go into PATH. A prefix of conda also has an openssl and a perl.
otp=$(ask "$installed/bin/erl" 'code:root_dir()')

if [ "${1:-}" = --root ]; then
    echo "$otp"
    exit 0
fi

if [ $# -eq 0 ]; then
    set -- sh tools/quick.sh bash tools/test_all.sh erlang
    # mixed_otp_SUITE starts a node of the OTP in OTP_DIR, here the one that this run replaces.
    if command -v erl >/dev/null; then set -- env OTP_DIR="$(ask erl 'code:root_dir()')" "$@"; fi
fi
export PATH=$otp/bin:$PATH REBAR_BASE_DIR=$root/_build/otp$version
if ! rebar3_runs; then
    install_once "$cache/rebar3" install_rebar3
    PATH=$cache/rebar3:$PATH
    rebar3_runs || fail "put a rebar3 that runs on OTP $version into PATH"
fi

cd "$root"
exec "$@"
