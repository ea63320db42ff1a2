#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
#
# Reads the tiers of the suites in ct/ of the working directory. Fails unless each suite has one.
#
#   sh tools/suites.sh        only check
#   sh tools/suites.sh fast   and print the suites of that tier: `fast', `slow' or `ra'
set -eu

code=0
for source in $(find ct -name '*_SUITE.erl' | sort); do
    tier=$(sed -n 's/^-tier(\([^)]*\))\..*/\1/p' "$source")
    case $tier in
        fast | slow | ra) [ "$tier" != "${1:-}" ] || basename "$source" .erl ;;
        *)
            echo "$source needs one line -tier(fast). or -tier(slow). or -tier(ra). after its -module line" >&2
            code=1
            ;;
    esac
done
exit $code
