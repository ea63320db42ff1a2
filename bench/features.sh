#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Measures the features beside the libraries that they replace, on three nodes each.
#
#   bash bench/features.sh [PART...]    names, groups, maps, calls, saves, jobs, wakes; by default all
#
# OTP's own peers always run. The others need compiled libraries:
#   PEER_LIBS   a directory such as _build/prod/lib, with any of syn, Horde, Oban, and Ecto SQL with Postgrex.
#               The Elixir in PATH must have compiled it. Ecto and Oban also need the programs of PostgreSQL.
#   RA_LIBS     a directory with ra and its dependencies
#
# The library must be built (make build). bench/README.md has the method.
set -euo pipefail

here=$(CDPATH='' cd -- "$(dirname -- "${BASH_SOURCE[0]}")" && pwd -P)
root=$(CDPATH='' cd -- "$here/.." && pwd -P)
# shellcheck source=../tools/run_erlang.sh
. "$root/tools/run_erlang.sh"
# shellcheck source=buffers.sh
. "$here/buffers.sh"

has_peer() {
    [ -n "$peers" ] && [ -d "$peers/$1/ebin" ]
}

# compile_elixir DIRECTORY LIBRARY_EBIN FILE...
compile_elixir() {
    mkdir -p "$1"
    ERL_LIBS=$peers elixirc --warnings-as-errors -pa "$2" -pa "$tmp/ebin" -o "$1" "${@:3}"
}

# compile_store DIRECTORY CHECKOUT LIBRARY_EBIN
compile_store() {
    local store=$2/integrations/elixir/lib/barrel_p2p/ecto_store
    compile_elixir "$1" "$3" "$store.ex" "$store"/*.ex
}

# PostgreSQL does not run as root. The variable lets the cleanup find it.
run_postgres() {
    local as_user=()
    [ "$(id -u)" -ne 0 ] || as_user=(setpriv --reuid=65534 --regid=65534 --clear-groups)
    env "BARREL_P2P_BENCH_DIR=$tmp" LC_ALL=C ${as_user[@]+"${as_user[@]}"} "$postgres/$1" "${@:2}" >/dev/null
}

start_postgres() {
    if ! postgres=$(pg_config --bindir) || [ ! -x "$postgres/initdb" ]; then
        echo "bench: Ecto and Oban need PostgreSQL; run: sh tools/setup.sh postgresql" >&2
        exit 1
    fi
    PGPORT=$("$erl" -noinput -eval '
        {ok, Socket} = gen_tcp:listen(0, [{ip, loopback}]), {ok, Port} = inet:port(Socket), io:write(Port), halt().')
    export PGPORT
    mkdir postgres
    chmod 711 "$tmp"
    [ "$(id -u)" -ne 0 ] || chown 65534:65534 postgres
    run_postgres initdb --no-sync --auth=trust --username=bench --encoding=UTF8 "$tmp/postgres"
    run_postgres pg_ctl start --wait -D "$tmp/postgres" -l "$tmp/postgres/log" -o "-h 127.0.0.1 -k ''"
}

[ $# -gt 0 ] || set -- names groups maps calls saves jobs wakes
if ! [[ " $*" =~ ^(\ (names|groups|maps|calls|saves|jobs|wakes))+$ ]]; then
    sed -n '4,13s/^# \{0,1\}//p' "${BASH_SOURCE[0]}" >&2
    exit 2
fi
peers=${PEER_LIBS:+$(realpath -e -- "$PEER_LIBS")}
libraries=$peers${RA_LIBS:+:$(realpath -e -- "$RA_LIBS")}
arguments=(-parts "$@")

# Each version loads its own native library.
unset BARREL_P2P_NIF
begin_erlang bench "${ERL:-erl}"
compile_erl "$here"/features/*.erl "$here"/barrel_p2p_bench_{services,figures,place,table,usage}.erl

if command -v elixirc >/dev/null; then
    libraries=$libraries:$(elixir -e 'IO.write(Path.dirname(:code.lib_dir(:elixir)))')
    compile_elixir ebin "$ebin" "$here/features/counter.ex"
fi
if has_peer ecto_sql && [[ " $* " =~ \ (saves|jobs|wakes)\  ]]; then
    released=$(bash "$root/tools/release_build.sh")
    compile_store released "$released/../../.." "$released/barrel_p2p/ebin"
    compile_store ebin "$root" "$ebin"
    compile_elixir ebin "$ebin" "$here/features/repo.ex" "$here/features/wakes.ex"
    if has_peer oban; then compile_elixir ebin "$ebin" "$here/features/oban.ex"; fi
    arguments+=(-released "$released/barrel_p2p/ebin" "$tmp/released")
    start_postgres
fi

environment+=("ERL_LIBS=${libraries#:}")
select_buffers "${BUFFERS:-ordinary}"
run_erl -pa "$ebin" -s barrel_p2p_bench_features main "${arguments[@]}"
[ ! -d postgres ] || run_postgres pg_ctl stop --wait --mode=immediate -D "$tmp/postgres"
