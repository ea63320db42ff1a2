#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Runs a command with the optional dependency `ra' in ERL_LIBS, and with an OTP that loads it.
#
#   bash tools/with_ra.sh COMMAND...
#
# micromamba installs conda-forge's package of RabbitMQ into ~/.cache/barrel_p2p, once. It has
# ra 2.17.2 with its dependencies, and OTP 27. The library refuses that ra, so the command gets a copy
# that tools/ra_shim.escript has changed. To try another ra, set RA_LIBS to a directory with the
# compiled applications ra, aten, seshat and gen_batch_server. The command always gets RA_LIBS.
set -eu

root=$(CDPATH='' cd -- "$(dirname -- "$0")/.." && pwd -P)
cache=${BARREL_P2P_OTP_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/barrel_p2p}
case $cache in /*) ;; *) cache=$PWD/$cache ;; esac
version=4.2.5
prefix=$cache/rabbitmq-$version
shim=$root/tools/ra_shim.escript
shimmed=$prefix/ra_shimmed_$(cksum <"$shim" | cut -d ' ' -f 1)

fail() {
    echo "with_ra: $*" >&2
    exit 1
}

install_package() {
    command -v micromamba >/dev/null || fail "install micromamba, which fetches ra from conda-forge"
    micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge \
        "rabbitmq-server=$version" erlang=27
    touch "$prefix/.installed"
}

copy_with_shim() {
    rm -rf "$shimmed.new"
    mkdir "$shimmed.new"
    for application in ra aten seshat gen_batch_server; do
        cp -R "$prefix/lib/rabbitmq/plugins/$application"-[0-9]* "$shimmed.new"
    done
    "$prefix/lib/erlang/bin/escript" "$shim" "$shimmed.new"/ra-*/ebin
    mv "$shimmed.new" "$shimmed"
}

install_once() (
    mkdir -p "$cache"
    exec 9>"$prefix.lock"
    if command -v flock >/dev/null; then flock 9; fi
    [ -f "$prefix/.installed" ] || install_package
    [ -d "$shimmed" ] || copy_with_shim
)

[ $# -gt 0 ] || fail "name a command"
install_once >&2
export RA_LIBS=${RA_LIBS:-$shimmed}
export ERL_LIBS=$RA_LIBS${ERL_LIBS:+:$ERL_LIBS}
OTP_DIR=$prefix exec bash "$root/tools/otp_root.sh" 27 "$@"
