#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Sourced by the parts of tools/foreign.sh, inside their namespaces. Enters the empty directory $work. Files named
# $work/*.output are shown when a check fails.
set -eu -o pipefail
shopt -s inherit_errexit
# The first process of a namespace ignores signals for which it has no handler.
trap 'exit 130' INT

root=$(CDPATH='' cd -- "$(dirname -- "$0")/../.." && pwd -P)
work=${FOREIGN_WORK:?run tools/foreign.sh}/$(basename -- "$0" .sh)
debian=$FOREIGN_WORK/debian
library=$BARREL_P2P_LIBS
cookie=$(od -An -N 32 -tx1 /dev/urandom | tr -d ' \n')
secret=$(od -An -N 32 -tx1 /dev/urandom | tr -d ' \n')
# The address in the samples of README.md.
address=192.0.2.10
# Seconds to wait for an event.
deadline=120

unset ERL_FLAGS ERL_AFLAGS ERL_ZFLAGS ERL_LIBS REBAR_BASE_DIR REBAR_PROFILE MIX_ENV MAKEFLAGS BARREL_P2P_NIF
unset BARREL_P2P_TOKEN BARREL_P2P_TOKEN_FILE BARREL_P2P_REVOKED
export HOME=$work/home XDG_RUNTIME_DIR=$work/run TMPDIR=$work/tmp LC_ALL=C.UTF-8 TERM=xterm PATH=$PATH:/usr/sbin:/sbin
export BARREL_P2P_PREBUILT=$library/barrel_p2p/priv/barrel_p2p_nif.so
mkdir -m 700 "$work" "$HOME" "$XDG_RUNTIME_DIR" "$TMPDIR"
cd "$work"
ip link set lo up
ip address add "$address/32" dev lo

# check NAME COMMAND...: runs the command in a subshell that ends at its first error, and records the result.
check() {
    local name=$1 file
    shift
    # In the condition of an `if', bash would ignore errors inside functions.
    set +e
    (set -e && "$@") >"$work/check.log" 2>&1
    check_status=$?
    set -e
    if [ $check_status -eq 0 ]; then
        echo "passed: $name" | tee -a "$FOREIGN_WORK/results"
    else
        echo "FAILED: $name" | tee -a "$FOREIGN_WORK/results"
        for file in "$work/check.log" "$work"/*.output; do
            [ ! -f "$file" ] || tail -n 20 "$file" | cut -c 1-400 | cat -v | sed "s/^/    ${file##*/}: /"
        done
    fi
}

# require NAME COMMAND...: a check on which the rest of the part depends.
require() {
    check "$@"
    [ $check_status -eq 0 ] || exit 0
}

# exits CODE COMMAND...: the command ends with this code. Sets $output to its standard output and standard error.
exits() {
    local expected=$1 code=0
    shift
    output=$("$@" 2>&1) || code=$?
    printf '$ %s\n%s\n' "$*" "$output"
    [ $code -eq "$expected" ] || { echo "exit code $code, expected $expected" && false; }
}

# prints TEXT COMMAND...: the command succeeds, and prints this text and nothing else.
prints() {
    exits 0 "${@:2}"
    [ "$output" = "$1" ] || { echo "expected: $1" && false; }
}

output_has() {
    [[ $output == *"$1"* ]] || { echo "missing in the output: $1" && false; }
}

output_lacks() {
    local text
    for text; do [[ $output != *"$text"* ]] || { echo "unexpected in the output: $text" && false; }; done
}

await_exit() {
    timeout $deadline tail --pid "$1" --sleep-interval 0.1 -f /dev/null
}

# in_terminal COMMAND PROMPT INPUT ANSWER: runs a shell in a terminal, types the input at its prompt, waits for the answer,
# and kills the shell. Sets $output to the contents of the terminal.
in_terminal() {
    local pid
    output=""
    rm -f "$work/keyboard" "$work/screen"
    mkfifo "$work/keyboard" "$work/screen"
    SHELL=/bin/sh script -qec "echo \$\$ >'$work/terminal.pid'; exec env $1" /dev/null <"$work/keyboard" >"$work/screen" &
    pid=$!
    exec 17>"$work/keyboard" 18<"$work/screen"
    read_terminal "$2"
    echo "$3" >&17
    read_terminal "$4"
    kill -KILL -- "-$(cat "$work/terminal.pid")"
    wait "$pid" || true
    exec 17>&- 18<&-
}

read_terminal() {
    local character
    until [[ $output == *"$1" ]]; do
        read -r -N 1 -t $deadline -u 18 character || { printf '\nmissing in the terminal: %s\n' "$1" && false; }
        printf %s "$character"
        output+=$character
    done
}

# warns_of_clear_text COMMAND PROMPT INPUT ANSWER CHECK: a shell without the flags logs a command that passes the check.
warns_of_clear_text() {
    in_terminal "${@:1:4}"
    output_has "CLEAR TEXT over TCP"
    output=${output#*start it so: }
    "$5" "${output%%; or with*}"
}

# sample DOCUMENT TEXT: prints the first code block of the document that contains the text, with its placeholders filled in.
sample() {
    awk -v text="$2" '
        /^```/ { if (inside && index(block, text)) { found = 1; exit } inside = !inside; block = ""; next }
        { block = block $0 "\n" }
        END { if (found) printf "%s", block; else { print FILENAME " has no sample with " text >"/dev/stderr"; exit 1 } }
    ' "$root/$1" | sed -e "s|https://github.com/barrel-p2p/barrel_p2p|file://$work/repository|" \
        -e "s|/etc/my_app|$work|g" -e "s|CHANGE_ME|$cookie|" -e "s|YOUR_SECRET|$secret|"
}

# Commits the contents of the package to $work/repository. A dependency on it has the files and modes that users receive.
make_repository() {
    sh "$root/tools/package.sh" "$work/package"
    git init -q -b main "$work/repository"
    tar -xOf "$work"/package/*.tar contents.tar.gz | tar -xzm -C "$work/repository"
    git -C "$work/repository" add .
    git -C "$work/repository" -c user.name=test -c user.email=test@example.com commit -q -m package
}

# as_user COMMAND...: PostgreSQL and PgBouncer do not run as root.
as_user() {
    local libraries=("$debian"/{usr/,}lib/*-linux-gnu*)
    LD_LIBRARY_PATH=$(IFS=: && echo "${libraries[*]}") unshare --map-user=65534 --map-group=65534 "$@"
}

# list_versions LIBRARY...: those of Elixir, and of these libraries in $PHOENIX_LIBS.
list_versions() {
    local name
    echo -n "Elixir $(elixir --short-version)"
    for name; do
        echo -n ", $name $(sed -n 's/.*{vsn, *"\([^"]*\)".*/\1/p' "$PHOENIX_LIBS/$name/ebin/$name.app")"
    done
}

# read_only COMMAND...: runs the command in a mount namespace in which nothing can be written.
read_only() {
    # shellcheck disable=SC2016 # the inner shell expands them
    unshare --mount --propagation private sh -ec '
        for dir in / /tmp /dev/shm /run "$HOME"; do [ ! -w "$dir" ] || mount -o remount,bind,ro "$(stat -c %m "$dir")"; done
        exec "$@"' sh "$@"
}

# tool_works_in_release DIRECTORY: with a PATH that has no Erlang.
tool_works_in_release() {
    mkdir -p "$work/bin"
    for program in sh dirname basename readlink sed; do ln -sf "$(command -v $program)" "$work/bin"; done
    exits 0 env PATH="$work/bin" "$1"/lib/barrel_p2p-*/priv/bin/barrel_p2p status
    output_has "my_app@$address"
}

# only_the_node_has_keys DIRECTORY: no other key directory exists anywhere below $work, and no pin.
only_the_node_has_keys() {
    prints "$1/data/my_app@$address/keys/node.pub" find "$work" -name '*.pub'
    prints "my_app@$address" ls "$1/data"
}
