#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# The live page in headless Chromium: what it shows, hostile names, a killed node, a narrow window, a foreign client.
# The checks share one cluster and one browser, so they are in page/page_checks.erl.
. "$(dirname -- "$0")/common.sh"
. "$root/tools/foreign/page/browser.sh"

require "page: the checks compile" erlc -Werror -o "$work" "$root"/tools/foreign/page/*.erl
ERL_LIBS=$library erl -noinput -pa "$work" -run page_checks main "$work/browser" "$address" "$FOREIGN_WORK/results"
