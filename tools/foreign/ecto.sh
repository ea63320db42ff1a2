#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# BarrelP2P.EctoStore with the real Ecto and Postgrex: faults, the sandbox, prefixes, and the cost of a confirmed read.
. "$(dirname -- "$0")/common.sh"

postgres=$debian/usr/lib/postgresql/15/bin
scripts=$root/tools/foreign/ecto
export PATH=${FOREIGN_ELIXIR:-$debian/usr/lib/elixir/bin}:$PATH ERL_LIBS=$library:$PHOENIX_LIBS

start_database() {
    as_user "$postgres/initdb" --no-sync --auth=trust --username=shop database
    as_user "$postgres/pg_ctl" start --wait -D database -l "$work/postgres.log" -o "-h 127.0.0.1 -k ''"
}

compile() {
    local store=$root/integrations/elixir/lib/barrel_p2p/ecto_store
    mkdir ebin samples
    sample docs/concepts/wakes.md 'defmodule MyApp.Game' >samples/game.ex
    sample docs/concepts/wakes.md 'defmodule MyApp.Session' >samples/session.ex
    sample docs/how-to/entities-in-postgresql.md 'AddWakes' >samples/migration.ex
    if [ -d "$PHOENIX_LIBS/oban" ] && [ -d "$PHOENIX_LIBS/phoenix_pubsub" ]; then
        sample docs/how-to/phoenix.md 'defmodule MyApp.Board' >samples/board.ex
        sample docs/how-to/phoenix.md 'Oban.Worker' >samples/job.ex
    fi
    elixirc --warnings-as-errors -o ebin "$store.ex" "$store"/*.ex "$scripts"/*.ex samples/*.ex
}

# run SCRIPT: its lines that begin with `result:' are shown also after a success.
run() {
    elixir -pa ebin "$scripts/$1.exs" 2>&1 | tee "$work/$1.log"
}

require "ecto: PostgreSQL starts" start_database
require "ecto: the store compiles, with $(list_versions ecto ecto_sql postgrex db_connection)" compile
check "ecto: prefixes and the owners of the sandbox stay apart" run isolation
check "ecto: the samples of the manual pass async tests in the sandbox" run samples
check "ecto: each key is linearizable in a netsplit with cut connections" run faults
check "ecto: confirmed reads share statements" run cost
sed -n 's/^result:/   /p' "$work"/{faults,cost}.log
