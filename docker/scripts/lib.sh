# shellcheck shell=bash
# SPDX-License-Identifier: Apache-2.0
#
# Shared by the scenarios: a Docker engine, an image of this checkout, a private network, and
# functions that control nodes. At the end, even after Ctrl-C, containers and network are
# removed, and an engine that was started here is stopped. The images stay for the next run.
#
# Environment:
#   BASE                        the image to build on, else that of this machine's release (debian:bookworm)
#   BARREL_P2P_DEBIAN_MIRROR    where packages come from when no registry is reached

# all.sh runs several scenarios in one shell.
if [ -n "${work:-}" ]; then return; fi

root=$(CDPATH='' cd -- "$(dirname -- "${BASH_SOURCE[0]}")/../.." && pwd -P)
# the name of the image, the network and the label, and the prefix of container names
name=barrel_p2p-test
engine=""
passed=0
failed=0

# Addresses for documentation: no other network of this machine has them.
a=a@192.0.2.11
b=b@192.0.2.12
c=c@192.0.2.13
d=d@192.0.2.14
e=e@192.0.2.15
# shellcheck disable=SC2034 # for the scenarios
nodes=("$a" "$b" "$c" "$d" "$e")
cookie=the_secret_of_the_test_cluster

# ---------------------------------------------------------------------------
# Scenarios
# ---------------------------------------------------------------------------

# scenario TITLE: begins without nodes
scenario() {
    remove_nodes
    echo
    echo "$1"
}

# check WHAT COMMAND...: tries until the command succeeds, for half a minute at most
check() {
    local what=$1 deadline=$((SECONDS + 30)) output container
    shift
    until output=$("$@" 2>&1); do
        if [ $SECONDS -ge $deadline ]; then
            failed=$((failed + 1))
            echo "  FAIL  $what"
            echo "$output"
            for container in $(containers); do docker logs --tail 5 "$container" 2>&1; done
            return 0
        fi
        sleep 0.2
    done
    passed=$((passed + 1))
    echo "  pass  $what"
}

# says PATTERN COMMAND...: whether the output matches, whatever the exit code
says() {
    local pattern=$1 output
    shift
    output=$("$@" 2>&1)
    echo "$output"
    # shellcheck disable=SC2053 # a pattern
    [[ -n $pattern && $output == *$pattern* ]]
}

# ---------------------------------------------------------------------------
# Nodes: NODE is a name such as $a
# ---------------------------------------------------------------------------

# start NODE [FLAG...]: a new container. It uses $token, and the volume of the node $volume_of, if those are set.
start() {
    local node=$1
    shift
    docker run --detach --init --label "$name" --name "$(container "$node")" --network "$name" --ip "${node#*@}" \
        ${volume_of:+--volumes-from "$(container "$volume_of")"} \
        --env NODE="${node%@*}" --env COOKIE="$cookie" ${token:+--env "BARREL_P2P_TOKEN=$token"} "$name" "$@" >/dev/null
}

# remove NODE: with its key
remove() {
    docker rm --force --volumes "$(container "$1")" >/dev/null
}

container() {
    echo "$name-${1%@*}"
}

# ask NODE COMMAND...: the command-line tool, in its container
ask() {
    docker exec "$(container "$1")" barrel_p2p "${@:2}"
}

# see COUNT NODE...: whether each node sees COUNT members
see() {
    local count=$1 node members
    shift
    for node in "$@"; do
        members=$(ask "$node" members)
        if [ "$(grep -c ' up ' <<<"$members")" -ne "$count" ]; then
            echo "$members"
            return 1
        fi
    done
}

# serve NODE SERVICE: registers a process that answers calls
serve() {
    ask "$1" rpc "$1" gen_event start "[{via, barrel_p2p, $2}]" >/dev/null
}

# find_service SERVICE NODE...: whether each of them finds it
find_service() {
    local node
    for node in "${@:2}"; do ask "$node" services "$1" || return; done
}

# identity NODE key|fingerprint
identity() {
    ask "$1" identity show | awk -v field="$2" '$1 == field { print $2 }'
}

# ---------------------------------------------------------------------------
# Engine and images
# ---------------------------------------------------------------------------

stop_with() {
    echo "docker-test: $*" >&2
    exit 1
}

start_engine() {
    command -v docker >/dev/null || stop_with "there is no docker here: apt-get install docker.io"
    if docker ps >/dev/null 2>&1; then return; fi
    if [ "$(id -u)" -ne 0 ] || ! command -v dockerd >/dev/null; then
        stop_with "no Docker engine answers, and only root can start one: install docker.io, start it, and be in the group docker"
    fi
    echo "docker-test: starting an engine"
    # in a session of its own: Ctrl-C must not end it before the containers are removed
    setsid dockerd >"$work/dockerd" 2>&1 &
    engine=$!
    until docker ps >/dev/null 2>&1; do
        kill -0 "$engine" 2>/dev/null || stop_with "the Docker engine does not start: $(tail -n 1 "$work/dockerd")"
        sleep 0.2
    done
}

# Sets $base. The native library needs the release that it was built on, or a newer one.
find_base() {
    local release suite made
    release=$(. /etc/os-release && echo "$ID:${VERSION_CODENAME:-latest}")
    suite=${release#*:}
    made=barrel_p2p-debian:$suite
    for base in ${BASE:-"$made" "$release"}; do
        if docker image inspect "$base" >/dev/null 2>&1; then return; fi
    done
    if docker pull "$base" >"$work/pull" 2>&1; then return; fi
    [ -z "${BASE:-}" ] || stop_with "there is no image $BASE: $(tail -n 1 "$work/pull")"
    if [ "$(id -u)" -ne 0 ] || ! command -v debootstrap >/dev/null; then
        stop_with "no registry has $release, and only root with debootstrap can make it: apt-get install debootstrap"
    fi
    echo "docker-test: no registry is reached; making $made of packages, once"
    debootstrap --variant=minbase "$suite" "$work/root" "${BARREL_P2P_DEBIAN_MIRROR:-http://deb.debian.org/debian}" \
        >"$work/debootstrap" 2>&1 || stop_with "debootstrap failed: $(tail -n 1 "$work/debootstrap")"
    tar -C "$work/root" -c . | docker import - "$made" >/dev/null || stop_with "$made was not made"
    base=$made
}

build_image() {
    make --no-print-directory -C "$root" setup toolchain build || stop_with "the build failed"
    find_base
    echo "docker-test: building the image $name on $base; the first time takes minutes"
    docker build --file "$root/docker/Dockerfile" --tag "$name" --build-arg BASE="$base" \
        --build-arg BARREL_P2P_PREBUILT=priv/barrel_p2p_nif.so "$root" >"$work/build" 2>&1 && return
    tail -n 20 "$work/build" >&2
    stop_with "the image was not built"
}

containers() {
    docker ps --all --quiet --filter label="$name"
}

remove_nodes() {
    containers | xargs --no-run-if-empty docker rm --force --volumes >/dev/null
}

remove_network() {
    if docker network inspect "$name" >/dev/null 2>&1; then docker network rm "$name" >/dev/null; fi
}

finish() {
    # not 0 when the end of the scenarios was not reached
    local code=$?
    trap '' INT TERM
    if docker ps >/dev/null 2>&1; then
        remove_nodes
        remove_network
    fi
    if [ -n "$engine" ]; then
        kill "$engine"
        wait "$engine"
    fi
    rm -rf --one-file-system "$work"
    if [ "$code" -eq 0 ]; then
        echo
        echo "$passed passed, $failed failed"
        if [ "$failed" -gt 0 ]; then code=1; fi
    fi
    exit "$code"
}

# not in /tmp, which may be small and allow no devices
work=$(mktemp -d /var/tmp/$name.XXXXXX) || exit 1
trap finish EXIT
trap 'exit 130' INT TERM
start_engine
build_image
# remove the leftovers of a killed run
remove_nodes
remove_network
docker network create --internal --subnet 192.0.2.0/24 "$name" >/dev/null || stop_with "there is no network for the nodes"
