#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# `make bench': measures every figure of docs/performance.md in one run, on one Erlang/OTP.
#
#   bash bench/all.sh        on the OTP in PATH, in a built checkout
#   bash bench/all.sh 28     on the OTP that tools/otp_root.sh finds or installs
#
# The results go to OUT, or else to bench/out: the files of run.sh, and one file with the output of all
# other parts. A part that needs root or `ra' is left out without it, and that file says so.
# Continues after a part that fails, and then exits with 1.
set -uo pipefail

root=$(CDPATH='' cd -- "$(dirname -- "$0")/.." && pwd -P)
mkdir -p "${OUT:=$root/bench/out}" || exit 1
OUT=$(CDPATH='' cd -- "$OUT" && pwd -P)
export OUT NAME=${NAME:-carrier}
cd "$root" || exit 1

if [ $# -gt 0 ]; then
    exec bash tools/otp_root.sh "$1" sh -c 'rebar3 compile && bash bench/all.sh'
fi

otp=$("${ERL:-erl}" -noinput -eval 'io:put_chars(erlang:system_info(otp_release)), halt().') || exit 1
report=$OUT/otp$otp-features.txt
failed=0

record() {
    echo "$*" | tee -a "$report"
}

# measure SCRIPT ARGUMENT...
measure() {
    record
    record "==> $*"
    if ! bash "$@" | tee -a "$report"; then
        record "FAILED: $*"
        failed=1
    fi
}

# The ra of with_ra.sh is compiled by OTP 27.
find_ra() {
    [ "$otp" -ge 27 ] && env -u OTP_DIR bash tools/with_ra.sh printenv RA_LIBS
}

bash bench/run.sh || failed=1
# As for run.sh, ONLY selects rows of the carrier.
[ -z "${ONLY:-}" ] || exit $failed

: >"$report"
for part in services growth steady leaders moves entities reminders jobs streams; do
    measure bench/apps.sh $part
done
measure bench/apps.sh jobs add
measure bench/apps.sh cluster 10
measure bench/apps.sh cluster 100
measure bench/apps.sh cluster 50 --full-mesh --join-only
measure bench/apps.sh cluster 40 --millicores 6 --join-only

ra=${RA_LIBS:-$(find_ra)}
RA_LIBS=$ra measure bench/features.sh
if [ -n "$ra" ]; then
    RA_LIBS=$ra measure bench/apps.sh stores
else
    record "Left out: the Raft store. It needs RA_LIBS, or micromamba and OTP 27 or newer."
fi

if [ "$(id -u)" -eq 0 ]; then
    measure bench/run.sh --long-path
    measure bench/run.sh --paths
    measure bench/apps.sh quiet --clusters drop_in,heartbeats,dead,partial,large,inet_tcp,inet_tls --faults none --metered
    measure bench/apps.sh deploy
else
    record "Left out: large buffers, difficult paths, idle nodes and the deploy. They need root."
fi
exit $failed
