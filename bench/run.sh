#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Measures barrel_p2p beside inet_tcp, inet_tls (TLS 1.3) and QUIC without the
# BEAM, in one run, on one Erlang/OTP and one machine, and says which targets are
# met. bench/README.md says what each figure means.
#
#   bash bench/run.sh                 about 50 minutes
#   bash bench/run.sh --quick         about 15 minutes: does everything work?
#   bash bench/run.sh --only calls256,pinned --rounds 2     one row in 20 s (needs root)
#   bash bench/run.sh --only busy,serial    one node with busy peers, 8 minutes (needs root and perf)
#   bash bench/run.sh --join          instead, 3 minutes: a node joins over a slow line (needs root)
#   bash bench/run.sh --paths         instead, 5 minutes: difficult paths beside inet_tcp (needs root)
#   bash bench/run.sh --long-path     instead, 4 minutes: bulk over 20 ms with ordinary and large buffers (needs root)
#
# Options, each with its environment variable:
#   --quick            QUICK=1        fewer and shorter measurements
#   --rounds N         ROUNDS=N       measurements of each kind and carrier
#   --otp 27|28|29                    on the OTP that tools/otp_root.sh finds or installs
#   --otp-erl PATH     ERL=PATH       the erl of another OTP
#   --carriers A,B     CARRIERS=A,B   some of barrel_p2p,inet_tcp,inet_tls,barrel_p2p_1452,
#                                     barrel_p2p_cubic,barrel_p2p_bbr,barrel_p2p_process,barrel_p2p_nopoll,barrel_p2p_token,
#                                     barrel_p2p_relay,barrel_p2p_tcp
#   --only A,B         ONLY=A,B       some of calls1,calls16,calls256,erpc,paced,veth_bulk,fan_out,spread,
#                                     paced_spread, or veth for these nine,
#                                     which pinned or unpinned limits to one scene; clean,lossy,rtt,messages,bulk,
#                                     rtt_under_bulk,first_contact,rtt_links,rtt_computing,turns,idle,links,path,fairness,
#                                     wake,path_wake,asleep;
#                                     slow_interface,shared_interface,quiet_peer,multicall, or busy for these four;
#                                     serial_bulk,serial_calls,serial_batched,serial_single, or serial for these four;
#                                     with --paths some of reordering,longer_lossy,longer,deep_queue,short_queue,bbr
#   --buffers large    BUFFERS=large  the socket buffers that this machine allows, else those of an ordinary Linux
#   --flags FLAGS      VM_FLAGS=FLAGS further flags of erl for all nodes, such as "+sbwt none"
#   --out DIR          OUT=DIR        where the results go, else bench/out
#   --name NAME        NAME=NAME      the name of the result files, else the time
#
# Every measurement lasts a fixed time and counts what the receiver gets. Each round
# measures all carriers, in another order than the round before, so that noise of the
# machine affects all alike. The figures are medians over the rounds. Compare ratios of
# one run, not figures of two runs. When the senders stop, the benchmark checks that
# the receiver got everything.
#
# The tables go to the standard output and to a .md file, the picture to a .svg
# file, all samples to a .json file. The exit code is 1 only when something could
# not be measured; a missed target is no failure. Only the results are left behind.
#
# Environment: BARREL_P2P_BARE and BARREL_P2P_IMPAIR name those programs, else
# cargo builds them; "none" leaves out what needs them. BARREL_P2P_NIF names another
# native library. BARREL_P2P_PROFILE, an absolute path, keeps the last profile of `serial'.
set -euo pipefail

here=$(CDPATH='' cd -- "$(dirname -- "${BASH_SOURCE[0]}")" && pwd -P)
root=$(CDPATH='' cd -- "$here/.." && pwd -P)
# shellcheck source=../tools/run_erlang.sh
. "$root/tools/run_erlang.sh"
# shellcheck source=buffers.sh
. "$here/buffers.sh"

usage() {
    sed -n '/^#   bash/,/^#   --name/s/^# \{0,1\}//p' "$here/run.sh" >&2
    exit 2
}

quick=${QUICK:-} rounds=${ROUNDS:-} erl=${ERL:-erl} only=${ONLY:-} out=${OUT:-$here/out} name=${NAME:-} flags=${VM_FLAGS:-}
carriers=${CARRIERS:-barrel_p2p,inet_tcp,inet_tls,barrel_p2p_1452,barrel_p2p_cubic,barrel_p2p_bbr,barrel_p2p_process,barrel_p2p_nopoll,barrel_p2p_token,barrel_p2p_relay,barrel_p2p_tcp} otp=""
main=barrel_p2p_bench buffers=${BUFFERS:-ordinary} long_path=""
while [ $# -gt 0 ]; do
    case "$1" in
        --quick) quick=1 ;;
        --join) main=barrel_p2p_bench_join BARREL_P2P_BARE=none ;;
        --paths) main=barrel_p2p_bench_paths BARREL_P2P_BARE=none ;;
        --long-path) long_path=1 only=clean carriers=barrel_p2p,inet_tcp,inet_tls BARREL_P2P_BARE=none ;;
        --rounds | --otp | --otp-erl | --carriers | --only | --buffers | --flags | --out | --name)
            [ $# -ge 2 ] || usage
            case "$1" in
                --rounds) rounds=$2 ;;
                --otp) otp=$2 ;;
                --otp-erl) erl=$2 ;;
                --carriers) carriers=$2 ;;
                --only) only=$2 ;;
                --buffers) buffers=$2 ;;
                --flags) flags=$2 ;;
                --out) out=$2 ;;
                --name) name=$2 ;;
            esac
            shift
            ;;
        *) usage ;;
    esac
    shift
done
[ "$main" = barrel_p2p_bench ] || [ -z "$otp" ] || usage
mkdir -p "$out"
out=$(CDPATH='' cd -- "$out" && pwd -P)

# built PROGRAM PACKAGE: builds the program and prints its path, or nothing if the build fails.
built() {
    local cargo target=${CARGO_TARGET_DIR:-$root/target}
    cargo=$(sh "$root/native/build.sh" --find-cargo 2>/dev/null) || return 0
    case "$target" in
        /*) ;;
        *) target=$root/$target ;;
    esac
    (cd "$root" && PATH=$(dirname -- "$cargo"):$PATH "$cargo" build --quiet --release --locked --package "$2") >&2 || return 0
    echo "$target/release/$1"
}

bare=${BARREL_P2P_BARE:-$(built barrel_bare barrel_bench)}
impair=${BARREL_P2P_IMPAIR:-$(built barrel_impair barrel_impair)}
[ "$bare" != none ] || bare=""
[ "$impair" != none ] || impair=""

# The commit that was measured, with a `+' if there were uncommitted changes.
commit=${BARREL_P2P_COMMIT:-}
if [ -z "$commit" ]; then
    commit=$(git -C "$root" rev-parse --short HEAD 2>/dev/null || echo unknown)
    [ -z "$(git -C "$root" status --porcelain -uno 2>/dev/null)" ] || commit=$commit+
fi

# For another OTP, compile with it and run this script again.
if [ -n "$otp" ]; then
    exec bash "$root/tools/otp_root.sh" "$otp" env QUICK="$quick" ROUNDS="$rounds" ONLY="$only" VM_FLAGS="$flags" BUFFERS="$buffers" \
        CARRIERS="$carriers" NAME="$name" OUT="$out" BARREL_P2P_BARE="${bare:-none}" BARREL_P2P_IMPAIR="${impair:-none}" \
        sh -c "rebar3 compile && bash bench/run.sh ${long_path:+--long-path}"
fi

# The buffers are those of a whole run, so each size has its own, with its own result files.
if [ -n "$long_path" ]; then
    for buffers in ordinary large; do
        QUICK=$quick ROUNDS=$rounds ERL=$erl ONLY=$only VM_FLAGS=$flags BUFFERS=$buffers CARRIERS=$carriers OUT=$out \
            NAME=${name:+$name-}long-path-$buffers BARREL_P2P_BARE=none BARREL_P2P_IMPAIR=${impair:-none} bash "$here/run.sh"
    done
    exit
fi

begin_erlang bench "$erl"
environment=(
    "BARREL_P2P_BENCH_OUT=$out"
    "BARREL_P2P_BENCH_NAME=$name"
    "BARREL_P2P_BENCH_QUICK=$quick"
    "BARREL_P2P_BENCH_ROUNDS=$rounds"
    "BARREL_P2P_BENCH_CARRIERS=$carriers"
    "BARREL_P2P_BENCH_ONLY=$only"
    "BARREL_P2P_BENCH_FLAGS=$flags"
    "BARREL_P2P_BENCH_COMMIT=$commit"
    "BARREL_P2P_BENCH_COOKIE=$(od -An -N16 -tx1 /dev/urandom | tr -d ' \n')"
    "BARREL_P2P_BENCH_BARE=$bare"
    "BARREL_P2P_IMPAIR=$impair"
)
compile_erl "$here"/*.erl "$root/ct/support/impaired.erl" "$root/test/support/test_vm.erl" "$root/ct/support/test_os.erl"
select_buffers "$buffers"
run_erl -s "$main" main
