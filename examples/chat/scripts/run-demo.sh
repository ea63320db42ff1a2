#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
#
# Runs one node of the chat in this terminal, and builds the release first if necessary.
# Keys, history, logs and received files are in data/, or in $CHAT_DATA.
set -eu

usage() {
    cat >&2 <<USAGE
usage: $0 seed      the first node
       $0 node N    another node; N is any number
       $0 build     only build
       $0 test      run the tests
USAGE
    exit 2
}

fail() {
    echo "run-demo: $*" >&2
    exit 1
}

# lock OPTION...: locks file descriptor 9. A system without flock takes no lock.
lock() {
    ! command -v flock >/dev/null || flock "$@" 9
}

link_library() {
    command -v rebar3 >/dev/null || fail "rebar3 is missing: run \`make setup toolchain' in $library"
    mkdir -p _checkouts _build
    [ -e _checkouts/barrel_p2p ] || ln -sn ../../.. _checkouts/barrel_p2p
}

is_built() {
    [ -f _build/built ] && [ -x "$start_script" ] &&
        [ -z "$(find src config rebar.config "$library/erlang_src" "$library/native" -type f -newer _build/built)" ]
}

# The lock makes windows that start together wait for one build.
build() (
    mkdir -p _build
    exec 9>_build/lock
    lock -n || { echo "Waiting for the build in another window." && lock; }
    is_built && exit
    echo "Building the release. The first build compiles Rust and takes some minutes."
    link_library
    rebar3 release 9>&-
    touch _build/built
)

# The nodes of one data directory have one authority. The lock keeps two windows from making it.
create_token() (
    exec 9>"$CHAT_DATA/lock"
    lock
    tool=$PWD/_build/default/checkouts/barrel_p2p/priv/bin/barrel_p2p
    [ -d "$CHAT_DATA/authority" ] || "$tool" authority init "$CHAT_DATA/authority" >/dev/null
    "$tool" token create --authority "$CHAT_DATA/authority" --cluster chat --label "$CHAT_NODE" >"$1"
)

# Every node that has run here is a contact, so a new node can join while the seed is down.
list_contacts() {
    for dir in "$CHAT_DATA/seed" "$CHAT_DATA"/node*; do
        [ ! -d "$dir" ] || printf '%s@127.0.0.1 ' "${dir##*/}"
    done
}

# The chat reads the keyboard from descriptor 3 and draws on 4. All other output of the VM goes to a file.
run_node() {
    settings=$(stty -g)
    trap 'stty "$settings" 2>/dev/null' EXIT
    stty -icanon -echo -isig -ixon min 1
    # Not copies of 0 and 1: the VM makes its descriptors non-blocking, and cannot undo that when it is killed.
    exec 3</dev/tty 4>/dev/tty
    RELX_OUT_FILE_PATH=$node_dir ERL_CRASH_DUMP=$node_dir/erl_crash.dump \
        "$start_script" foreground </dev/null >"$node_dir/console.log" 2>&1 &
    vm=$!
    trap 'kill "$vm"; wait "$vm"; exit 1' HUP INT TERM
    status=0
    wait "$vm" 2>/dev/null || status=$?
    printf '\r\033[K'
}

case "$#:${1:-}" in
    1:seed) CHAT_NODE=seed ;;
    2:node)
        case $2 in "" | *[!0-9]* | ?????????????????*) usage ;; esac
        CHAT_NODE=node$2
        ;;
    1:build | 1:test) ;;
    *) usage ;;
esac

CHAT_CWD=$PWD
case ${CHAT_DATA:-/} in /*) ;; *) CHAT_DATA=$PWD/$CHAT_DATA ;; esac
CDPATH='' cd -P -- "$(dirname -- "$0")/.."
library=$(cd ../.. && pwd)
start_script=$PWD/_build/default/rel/chat/bin/chat
# Flags for the user's own nodes must not reach these nodes.
unset ERL_FLAGS ERL_AFLAGS ERL_ZFLAGS ERL_LIBS REBAR_BASE_DIR REBAR_PROFILE
unset BARREL_P2P_TOKEN BARREL_P2P_TOKEN_FILE BARREL_P2P_REVOKED BARREL_P2P_NODE_DIR

case $1 in
    build) build; exit ;;
    test) link_library; exec rebar3 eunit ;;
esac
[ -t 0 ] && [ -t 1 ] || fail "the chat needs a terminal; do not redirect its input or output"
build

CHAT_DATA=${CHAT_DATA:-$PWD/data}
node_dir=$CHAT_DATA/$CHAT_NODE
umask 077
mkdir -p "$node_dir"
exec 9>"$node_dir/lock"
lock -n || fail "$CHAT_NODE runs in another window; choose another number: $0 node N"
[ -s "$node_dir/token" ] || create_token "$node_dir/token" </dev/null
BARREL_P2P_TOKEN_FILE=$node_dir/token
BARREL_P2P_NODE_DIR=$node_dir
CHAT_CONTACTS=$(list_contacts)
export CHAT_NODE CHAT_DATA CHAT_CWD CHAT_CONTACTS BARREL_P2P_TOKEN_FILE BARREL_P2P_NODE_DIR

run_node
case $status in
    0) ;;
    137) echo "$CHAT_NODE was killed. Start it again with: $0 $*" ;;
    *) fail "$CHAT_NODE ended with status $status. The cause is in console.log or chat.log in $node_dir" ;;
esac
