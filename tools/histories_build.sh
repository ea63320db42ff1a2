#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Compiles what a world of `make histories' runs, for the OTP in PATH.
#
#   bash tools/histories_build.sh DIRECTORY LIBRARY
#
# DIRECTORY must exist. LIBRARY is a build of barrel_p2p, with its ebin.
set -euo pipefail

root=$(CDPATH='' cd -- "$(dirname -- "$0")/.." && pwd -P)
work=$1
library=$2
vtime=$root/histories/vtime
flags=(-O2 -D_GNU_SOURCE -U_FORTIFY_SOURCE -fvisibility=hidden)

mkdir "$work/ebin"
ln -s "$(erl -noinput -eval 'io:put_chars(code:root_dir()), halt().')" "$work/otp"
cc "${flags[@]}" -o "$work/conductor" "$vtime"/{conductor,lines,world}.c
cc "${flags[@]}" -o "$work/power_cut" "$vtime"/{power_cut,undo_log,world}.c
flags+=(-shared -fPIC -ftls-model=initial-exec -pthread)
cc "${flags[@]}" -o "$work/preload.so" "$vtime"/preload_*.c "$vtime"/{undo_log,world}.c -ldl
cc -O2 -shared -fPIC -o "$work/ordinary_buffers.so" "$root/ct/support/ordinary_buffers.c"
cc "${flags[@]}" -I "$work/otp/usr/include" -o "$work/ebin/journal_nif.so" "$vtime/journal_nif.c" "$vtime/world.c"
erlc +deterministic -pa "$library/ebin" -o "$work/ebin" "$root"/histories/*/*.erl
