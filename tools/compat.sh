#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Runs the suites that need the previous release, which tools/release_build.sh builds.
set -eu

root=$(CDPATH='' cd -- "$(dirname -- "$0")/.." && pwd -P)
cd "$root"

libs=$(bash tools/release_build.sh)
export BARREL_P2P_PREVIOUS=$libs/barrel_p2p
# These suites keep their nodes busy, so fewer run at once than in a tier.
export BARREL_P2P_JOBS=${BARREL_P2P_JOBS:-$(getconf _NPROCESSORS_ONLN)}

code=0
bash tools/ct.sh compat rolling_upgrade sample_rollback mixed_cluster mixed_maps mixed_entities mixed_jobs \
    mixed_tools || code=$?
if bash tools/with_ra.sh true; then
    bash tools/with_ra.sh bash tools/ct.sh mixed_raft sample_rollback \
        rolling_upgrade:a_rolling_upgrade_and_its_rollback_lose_nothing_with_raft || code=$?
else
    echo "compat: the cases of the Raft store are skipped, because there is no ra" >&2
fi
exit $code
