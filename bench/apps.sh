#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Measures the functions that applications call, on clusters of this machine.
#
#   bash bench/apps.sh services       services beside global and pg, then maps; about a minute
#   bash bench/apps.sh history        a map with 1, 10,000 and 100,000 past writers; about 2 minutes
#   bash bench/apps.sh groups         process groups beside pg, global and services; about half a minute
#   bash bench/apps.sh growth [PART]  the targets of names and groups: rates, group, publish, kill, million; about 3 minutes
#   bash bench/apps.sh steady [N [PART...]]  starts with N (100000) entries, and steady use: map, jobs, entities, disk, names, writes
#   bash bench/apps.sh leaders        the time to a successor, beside global and a via name; about 80 s
#   bash bench/apps.sh moves          the wait of a call while its child moves, and the handover of a ring; about 100 s
#   bash bench/apps.sh children       the processor time of a call to a ring, beside gen_server:call
#   bash bench/apps.sh entities [PART]  the targets of entities: calls, growth, memory; about 5 minutes
#   bash bench/apps.sh stores [PART]  the Raft store beside the map store: writes, growth, idle; about 5 minutes, needs ra
#   bash bench/apps.sh reminders [N]  10,000 reminders, ten times as many, up to N (100000); about half a minute
#   bash bench/apps.sh jobs [N]       backlogs of 10000 and 100000 jobs; about 2 minutes
#   bash bench/apps.sh jobs add       the latency of adding a job, by default and with one copy
#   bash bench/apps.sh streams        streams beside a channel and beside TLS; about half a minute
#   bash bench/apps.sh cluster N [OPTION...]  N small nodes: joining, memory, names, calls and a kill
#       --millicores N   the processor share of each node; needs root
#       --full-mesh      with the flags of the installer
#       --join-only      nothing after the join
#   bash bench/apps.sh mesh N         an idle full mesh of N nodes: links, global, pg, Mnesia, a kill; about 5 minutes
#   bash bench/apps.sh deploy [N]     a full mesh of N (50) nodes beside inet_tcp: a stall, a rolling restart; needs root
#   bash bench/apps.sh quiet [OPTION...]  the cost of an idle node, then repair; about 11 minutes, needs root
#       --clusters A,B   default: partial,maps,drop_in,large,inet_tcp,inet_tls,released;
#                        also token,work,drop_in_work,heartbeats,released_heartbeats,dead, or none
#       --faults A,B     default: kill,vanish,split; or none
#       --metered        also the devices on a metered line; needs nft
#       --nodes N        the size of a cluster (12); `large' has 2.5 times as many
#       --settle S       seconds from the last join to the window (300)
#       --window S       seconds of the window (180)
#
# The library must be built (rebar3 compile). ERL names another erl. docs/performance.md
# explains the figures. Nothing is left behind, even after Ctrl-C. For `history' cargo builds
# barrel_past, unless BARREL_P2P_PAST is its absolute path. The nodes have the socket buffers of an
# ordinary Linux, or with BUFFERS=large those that this machine allows.
set -euo pipefail

here=$(CDPATH='' cd -- "$(dirname -- "${BASH_SOURCE[0]}")" && pwd -P)
root=$(CDPATH='' cd -- "$here/.." && pwd -P)
# shellcheck source=../tools/run_erlang.sh
. "$root/tools/run_erlang.sh"
# shellcheck source=buffers.sh
. "$here/buffers.sh"

usage() {
    sed -n '/^#   /s/^# //p' "$here/apps.sh" >&2
    exit 2
}

# Prints the path of the program.
build_past() {
    local cargo
    cargo=$(sh "$root/native/build.sh" --find-cargo) || return
    cd "$root" || return
    PATH=$(dirname -- "$cargo"):$PATH "$cargo" build --quiet --locked -p barrel_sim --bin barrel_past || return
    realpath -- "${CARGO_TARGET_DIR:-target}/debug/barrel_past"
}

part=${1:-}
arguments=()
sources=("$here"/barrel_p2p_bench_{services,names,maps,history,past,groups,growth,steady,figures,leaders,moves,children,entities,stores,counter,reminders,jobs,streams,cluster,mesh,table,usage}.erl)
sources+=("$here"/barrel_p2p_bench_{witness,starve}.erl)
case "$part" in
    services | groups | leaders | moves | children | streams) ;;
    history)
        past=${BARREL_P2P_PAST:-$(build_past)}
        arguments=(-past "$past")
        ;;
    growth)
        case "${2:-}" in
            '') arguments=(-parts rates group publish kill million) ;;
            rates | group | publish | kill | million) arguments=(-parts "$2") ;;
            *) usage ;;
        esac
        ;;
    steady)
        parts=("${@:3}")
        [ $# -gt 2 ] || parts=(map jobs entities disk names writes)
        [[ "${2:-100000} ${parts[*]}" =~ ^[1-9][0-9]{3,}(\ (map|jobs|entities|disk|names|writes))+$ ]] || usage
        released=$(bash "$root/tools/release_build.sh")
        # Each version loads its own native library.
        unset BARREL_P2P_NIF
        arguments=(-entries "${2:-100000}" -parts "${parts[@]}" -released "$released")
        ;;
    entities)
        case "${2:-}" in
            '') arguments=(-parts calls growth memory) ;;
            calls | growth | memory) arguments=(-parts "$2") ;;
            *) usage ;;
        esac
        ;;
    stores)
        case "${2:-}" in
            '') arguments=(-parts writes growth idle) ;;
            writes | growth | idle) arguments=(-parts "$2") ;;
            *) usage ;;
        esac
        if [ -z "${RA_LIBS:-}" ]; then
            echo "bench: the Raft store needs ra; run: bash tools/with_ra.sh sh -c 'rebar3 compile && bash bench/apps.sh $*'" >&2
            exit 2
        fi
        environment=("ERL_LIBS=$(realpath -- "$RA_LIBS")")
        ;;
    reminders)
        case "${2:-100000}" in
            10000 | 100000 | 1000000) arguments=(-reminders "${2:-100000}") ;;
            *)
                echo "bench: the number of reminders must be 10000, 100000 or 1000000" >&2
                exit 2
                ;;
        esac
        ;;
    jobs)
        case "${2:-}" in
            '') arguments=(-backlogs 10000 100000) ;;
            10000 | 100000) arguments=(-backlogs "$2") ;;
            add) arguments=(-add) ;;
            *) usage ;;
        esac
        ;;
    quiet | deploy)
        environment=("BARREL_P2P_BENCH_COOKIE=$(od -An -N16 -tx1 /dev/urandom | tr -d ' \n')")
        # Each version loads its own native library.
        unset BARREL_P2P_NIF
        sources=(
            "$here"/barrel_p2p_bench{,_quiet,_quiet_plan,_deploy,_fleet,_member,_repair,_network,_place}.erl
            "$here"/barrel_p2p_bench_{cluster,counter,table,usage}.erl
            "$root/test/support/test_vm.erl" "$root/ct/support/test_os.erl"
        )
        arguments=(-extra "${@:2}")
        ;;
    cluster | mesh)
        case "${2:-8}" in
            *[!0-9]* | 0 | 1)
                echo "bench: the number of nodes must be 2 or more: bash bench/apps.sh $part 30" >&2
                exit 2
                ;;
        esac
        arguments=(-nodes "${2:-8}")
        shift $(($# < 2 ? $# : 2))
        while [ $# -gt 0 ]; do
            case "$part $1 ${2:-}" in
                'cluster --full-mesh '*) arguments+=(-full_mesh) ;;
                'cluster --join-only '*) arguments+=(-join_only) ;;
                'cluster --millicores '[1-9]*) arguments+=(-millicores "$2") && shift ;;
                *) usage ;;
            esac
            shift
        done
        ;;
    *) usage ;;
esac

begin_erlang bench "${ERL:-erl}"
compile_erl "${sources[@]}"
select_buffers "${BUFFERS:-ordinary}"
# The nodes of the cluster inherit the code path of this node.
run_erl -pa "$ebin" -s "barrel_p2p_bench_$part" main ${arguments[@]+"${arguments[@]}"}
