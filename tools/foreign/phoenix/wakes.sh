# shellcheck shell=bash
# SPDX-License-Identifier: Apache-2.0
#
# The last part of phoenix.sh, which sources it: 1,000 games and 300 connectors of docs/concepts/wakes.md go through a
# deploy that kills after 10 s, a kill, a netsplit and a cold start. Nothing sends them a request after their first.

games=1000
tenants=300
turn_ms=30000
longest_gap_ms=15000

count_online() {
    awk '{ last[$1] = $2 } END { for (tenant in last) count += last[tenant] != "left"; print count + 0 }' "$work/tenants"
}

# count_games_before MS: those whose turn ends before that time.
count_games_before() {
    as_user "$postgres/psql" -h "$network.1" -U shop postgres -Atc \
        "SELECT count(*) FROM barrel_p2p_entities WHERE name = ':games' AND wake_at < $1"
}

# A turn that ends later than a whole turn from now has begun since.
all_work_goes_on() {
    await prints $tenants count_online
    await prints 0 count_games_before $(($(date +%s%3N) + turn_ms))
    prints $games count_games_before $((1 << 62))
    exits 1 grep doubled "$work/tenants"
}

# has_short_gaps EVENT: of the connectors, since the last call.
has_short_gaps() {
    local longest
    longest=$(tail -n "+$(cat "$work/judged")" "$work/tenants" | awk '$2 == "back" && $3 > ms { ms = $3 } END { print ms + 0 }')
    echo $(($(wc -l <"$work/tenants") + 1)) >"$work/judged"
    echo "   the longest gap of a connector in $1: $longest ms" >>"$work/figures"
    [ "$longest" -gt 0 ] && [ "$longest" -le $longest_gap_ms ]
}

begins_games_and_connectors() {
    touch "$work/tenants"
    echo 1 >"$work/judged"
    elixir "$root/tools/foreign/phoenix/tenants.exs" "$network.1" 7000 "$work/tenants" >"$work/tenants.output" 2>&1 &
    await bash -c ": </dev/tcp/$network.1/7000"
    on 41 bin/my_app rpc "for game <- 1..$games, do: :ok = MyApp.Game.call(game, {:begin_game, [:ada, :bob]})
        for tenant <- 1..$tenants, do: :ok = MyApp.Connector.call(tenant, {:connect, \"tcp://$network.1:7000/#{tenant}\"})"
    all_work_goes_on
}

# The request keeps the web server, and so the entities behind it, from stopping before the kill.
remove_after_grace() {
    local pid
    pid=$(on "$1" bin/my_app pid)
    curl -s "http://$network.$1:4000/slow" >/dev/null &
    await test -f "$work/machine$1/my_app/slow"
    kill -TERM "$pid"
    sleep 10
    remove_killed "$1" "$pid"
}

# remove_killed MACHINE PID
remove_killed() {
    kill -KILL "$2"
    await_exit "$2"
    rm "$work/serving/$1"
    remove_machine "$1"
}

survives_a_deploy_that_kills() {
    local old new=51
    for old in 22 41 42; do
        start $((new++))
        remove_after_grace $old
    done
    are_a_cluster 51 52 53
    all_work_goes_on
    has_short_gaps "the deploy"
}

keeps_working_after_a_kill() {
    remove 51 KILL
    all_work_goes_on
    start 61
    are_a_cluster 52 53 61
    has_short_gaps "the kill"
}

keeps_working_in_a_netsplit() {
    local machine
    drop 52 "iifname eth0"
    drop 53 "ip saddr $network.52"
    drop 61 "ip saddr $network.52"
    await has_members 53 2
    all_work_goes_on
    prints 0 on 52 bin/my_app rpc 'IO.puts(:barrel_p2p_entity.count(:connectors))'
    for machine in 52 53 61; do on $machine nft delete table inet split; done
    are_a_cluster 52 53 61
    all_work_goes_on
    has_short_gaps "the netsplit"
}

# The gap counts from the moment at which the new machines serve.
works_after_a_cold_start() {
    local machine ready
    for machine in 52 53 61; do remove $machine KILL; done
    await prints 0 count_online
    start 71 72 73
    ready=$(date +%s%3N)
    await prints $tenants count_online
    echo "   all connectors run $(($(date +%s%3N) - ready)) ms after the web servers of a cold start" | tee -a "$work/figures"
    [ $(($(date +%s%3N) - ready)) -le $longest_gap_ms ]
    all_work_goes_on
}

require "phoenix: $games games and $tenants connectors begin" begins_games_and_connectors
require "phoenix: they go on in a deploy that kills after 10 s" survives_a_deploy_that_kills
require "phoenix: they go on after a kill" keeps_working_after_a_kill
require "phoenix: they go on in a netsplit, and after it" keeps_working_in_a_netsplit
require "phoenix: they go on after a cold start" works_after_a_cold_start
cat "$work/figures"
