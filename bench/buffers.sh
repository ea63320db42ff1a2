# shellcheck shell=bash
# SPDX-License-Identifier: Apache-2.0
#
# Sourced by the scripts of bench/, after tools/run_erlang.sh.

# select_buffers ordinary|large: sets the socket buffers of all programs that run_erl starts from now on.
# shellcheck disable=SC2154 # run_erlang.sh sets $tmp, and the caller $root
select_buffers() {
    local shown="as large as this machine allows"
    case "$1,$(uname -s)" in
        ordinary,Linux)
            if ! cc -shared -fPIC -o "$tmp/ordinary_buffers.so" "$root/ct/support/ordinary_buffers.c"; then
                echo "bench: ordinary socket buffers need a C compiler; install one, or set BUFFERS=large" >&2
                exit 1
            fi
            environment+=("LD_PRELOAD=${LD_PRELOAD:+$LD_PRELOAD:}$tmp/ordinary_buffers.so")
            shown="ordinary, 208 KiB"
            ;;
        large,Linux)
            # A network namespace may not show the limit.
            local limit
            if limit=$(cat /proc/sys/net/core/rmem_max 2>/dev/null); then
                shown="$shown, net.core.rmem_max is $limit"
            fi
            ;;
        ordinary,* | large,*) ;;
        *)
            echo "bench: the socket buffers must be ordinary or large, not $1" >&2
            exit 2
            ;;
    esac
    environment+=("BARREL_P2P_BENCH_BUFFERS=$shown")
}
