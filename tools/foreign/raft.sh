#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# The suites of the tier `ra': the Raft store on real nodes, and the tests of the manual's shop and
# the stored histories with that store. Each suite is one check.

# common.sh changes HOME, and with it the defaults of these directories.
export BARREL_P2P_OTP_CACHE=${BARREL_P2P_OTP_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/barrel_p2p}
export BARREL_P2P_RELEASE_CACHE=${BARREL_P2P_RELEASE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/barrel_p2p/released}
. "$(dirname -- "$0")/common.sh"

# passed SUITE: reads the report of the run.
passed() {
    grep -aq "^%%% $1: [0-9]* s\$" report && ! grep -a "^%%% $1: failed" report
}

export PATH=$debian/usr/lib/elixir/bin:$PATH
suites="$(cd "$root" && sh tools/suites.sh ra) testing_page_SUITE virtual_time_SUITE"
# shellcheck disable=SC2086 # plain names
bash "$root/tools/with_ra.sh" bash tools/ct.sh $suites 2>&1 | tee report || true
for suite in $suites; do
    check "$suite" passed "$suite"
done
