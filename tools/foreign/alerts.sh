#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# The shipped rules in Prometheus's promtool. alerts/alert_scenes.erl writes its test files.
. "$(dirname -- "$0")/common.sh"

export PATH=$PATH:$debian/usr/bin ERL_LIBS=$library
cp "$root/priv/prometheus/alerts.yml" .
sample docs/how-to/observe.md rule_files >prometheus.yml

require "alerts: the rules and the configuration of the manual are valid" promtool check config prometheus.yml
require "alerts: the scenes compile" erlc -Werror "$root/tools/foreign/alerts/alert_scenes.erl"
require "alerts: each rule has a case, and uses only metrics that exist" erl -noinput -s alert_scenes write_cases -s erlang halt
require "alerts: real nodes are scraped" erl -noinput -s alert_scenes record_cluster -s erlang halt
for scene in *.json; do
    check "alerts: ${scene%.json}" promtool test rules "$scene"
done
