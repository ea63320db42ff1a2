#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Follows "Two shells" and the Erlang tutorials as a reader does: writes their files, and types their transcripts into
# pseudo-terminals. That builds and runs the releases of both examples. Then it checks the terminal of the chat.
. "$(dirname -- "$0")/common.sh"

# A command may be a build.
deadline=400
# The prompts of the shell, of Erlang and of the chat.
prompt='^(\$ |\([a-z]+@[0-9.]+\)[0-9]+> |[a-z0-9]+ #[a-z]+( \(cut\))?> )(.*)$'
chat=$work/chat/barrel_p2p/examples/chat
unset CHAT_DATA NODE COOKIE IP BARREL_P2P_NODE_DIR

# Commits the checkout with its uncommitted changes, and lets git use it for the address in the tutorials.
make_checkout() {
    git init -q -b main "$work/repository"
    tar -C "$root" --exclude={.git,_build,_checkouts,'*.so',./target,./data,./examples/chat/data} -cf - . |
        tar -C "$work/repository" --no-same-owner -xf -
    git -C "$work/repository" add .
    git -C "$work/repository" -c user.name=test -c user.email=test@example.com commit -q -m checkout
    git config --global "url.file://$work/repository.insteadOf" https://github.com/barrel-p2p/barrel_p2p
}

# open_terminal NAME DIRECTORY: a shell that reads $work/NAME.input and writes $work/NAME.output. The file NAME.seen has
# the number of bytes of the output that were compared.
open_terminal() {
    mkdir -p "$2"
    mkfifo "$work/$1.input"
    : >"$work/$1.output"
    echo 0 >"$work/$1.seen"
    (
        cd "$2"
        # Unlike a shell, `env' can restore the signal of Ctrl-C, which background jobs ignore.
        SHELL=/bin/sh env --default-signal script -qfc \
            "echo \$\$ >'$work/$1.pid'; stty rows 50 cols 200; PS1='\$ ' exec sh -i" /dev/null || true
        touch "$work/$1.closed"
    ) <>"$work/$1.input" >"$work/$1.output" 2>&1 &
}

# press NAME KEYS
press() {
    printf %s "$2" >"$work/$1.input"
}

# await_text NAME TEXT: waits for the text after the previous one. `...' stands for any text.
await_text() {
    local LC_ALL=C seen unseen before end=$((SECONDS + deadline)) text=${2%%...*}
    seen=$(<"$work/$1.seen")
    until unseen=$(tail -c "+$((seen + 1))" "$work/$1.output") && [[ $unseen == *"$text"* ]]; do
        [ $SECONDS -lt $end ] && [ ! -e "$work/$1.closed" ] || { echo "missing in terminal $1: $text" && false; }
        sleep 0.1
    done
    before=${unseen%%"$text"*}
    echo $((seen + ${#before} + ${#text})) >"$work/$1.seen"
    [ "$text" = "$2" ] || await_text "$1" "${2#*...}"
}

# enter NAME PROMPT INPUT. A command of the shell that fails closes the terminal.
enter() {
    await_text "$1" "$2"
    if [ "$2" = '$ ' ]; then press "$1" "$3 || exit"$'\r'; else press "$1" "$3"$'\r'; fi
}

# follow_line NAME LINE: types a line of a transcript, or waits for it. Times of the chat are not compared.
follow_line() {
    echo "$1: $2"
    if [[ $2 =~ $prompt ]]; then
        enter "$1" "${BASH_REMATCH[1]}" "${BASH_REMATCH[3]}"
    else
        await_text "$1" "${2#[0-9][0-9]:[0-9][0-9]:[0-9][0-9] }"
    fi
}

# follow_page PAGE PREFIX [DIRECTORY]: terminal N of the page is PREFIX followed by N. Files are written to the directory.
follow_page() {
    local line terminal="" file="" inside=false
    while IFS= read -r line; do
        if [[ $line == '```'* ]]; then
            if $inside; then inside=false terminal="" file=""; else inside=true; fi
        elif $inside; then
            [ -z "$terminal" ] || follow_line "$terminal" "$line"
            [ -z "$file" ] || printf '%s\n' "$line" >>"$file"
        elif [[ $line =~ ^'<!-- terminal '([0-9]) ]]; then
            terminal=$2${BASH_REMATCH[1]}
            [[ $line != *"Ctrl-C twice"* ]] || interrupt_erlang "$terminal"
        elif [[ $line =~ ^\`(.*)\`:$ ]]; then
            file=$3/${BASH_REMATCH[1]}
            await_directory "${file%/*}"
        fi
    done <"$root/docs/$1"
}

await_directory() {
    timeout $deadline sh -c 'until [ -d "$1" ]; do sleep 0.1; done' sh "$1"
}

interrupt_erlang() {
    press "$1" $'\003'
    await_text "$1" "BREAK:...(d)"
    press "$1" $'\003'
}

# The nodes must have stopped, because the tutorial uses their names.
follow_two_shells() {
    follow_page overview/getting-started.md shell
    await_text shell1 '$ '
    await_text shell2 '$ '
}

follow_hello_cluster() {
    follow_page tutorials/hello-cluster.md hello "$work/hello/quickstart"
    await_text hello1 '$ '
    diff -r --exclude={README.md,_build,_checkouts,rebar.lock} "$root/examples/quickstart" "$work/hello/quickstart"
}

typing_survives_an_incoming_line() {
    await_text chat2 'bob #lobby> '
    press chat2 'half a li'
    await_text chat2 'half a li'
    enter chat1 'ada #lobby> ' interruption
    await_text chat2 $'<ada> interruption\r...bob #lobby> half a li'
    press chat2 $'ne\r'
    await_text chat1 $'<bob> half a line\r'
}

a_large_file_arrives_while_people_talk() {
    head -c 200M /dev/urandom >"$chat/large"
    enter chat1 'ada #lobby> ' $'/send large\rmeanwhile'
    await_text chat2 '<ada> meanwhile...ada sent you a file'
    cmp "$chat/large" "$chat/data/node1/inbox/large"
}

only_loopback_is_bound() {
    prints $'127.0.0.1\n127.0.0.1' sh -c "ss -Hlun | awk '{ print \$4 }' | cut -d : -f 1"
}

a_number_runs_once() {
    await_text chat3 '$ '
    press chat3 $'./scripts/run-demo.sh node 1\r'
    await_text chat3 'node1 runs in another window'
}

ctrl_c_quits_and_restores_the_terminal() {
    press chat2 $'\003'
    await_text chat1 '* bob is gone.'
    enter chat2 '$ ' 'stty -a'
    await_text chat2 'isig icanon iexten echo '
}

closing_the_terminal_stops_the_node() {
    local vm
    vm=$(pgrep -f -- '-name seed@127.0.0.1')
    kill -KILL "$(ps -o ppid= -p "$(<"$work/chat1.pid")" | tr -d ' ')"
    await_exit "$vm"
}

# These two stopped before the seed, so they wait for its disk.
nodes_without_a_majority_talk() {
    enter chat3 '$ ' './scripts/run-demo.sh node 2'
    enter chat3 'eve #lobby> ' alone
    await_text chat3 '<eve> alone'
    enter chat2 '$ ' './scripts/run-demo.sh node 1'
    await_text chat2 '<eve> alone'
}

no_window_has_a_log_line() {
    output=$(cat "$work"/chat[12].output)
    output_lacks REPORT "Exec:" NDELAY "Source code not found" "notice:" "warning:"
    exits 0 cat "$chat"/data/*/chat.log
    output_lacks "CRASH REPORT" "SUPERVISOR REPORT" "error:"
}

require "the checkout is copied" make_checkout
for number in 1 2; do open_terminal shell$number "$work/shells"; done
check "getting-started.md: two shells" follow_two_shells
rm "$work"/shell?.output

open_terminal hello1 "$work/hello"
check "hello-cluster.md: the installer, a test and a release on two nodes" follow_hello_cluster
rm "$work/hello1.output"

for number in 1 2 3; do open_terminal chat$number "$work/chat"; done
require "chat.md: a file, a killed seed, a late node, a cut, and the tests" follow_page tutorials/chat.md chat
deadline=60
check "chat: typing survives an incoming line" typing_survives_an_incoming_line
check "chat: a large file arrives while people talk" a_large_file_arrives_while_people_talk
check "chat: only loopback is bound" only_loopback_is_bound
check "chat: a second node with one number is refused" a_number_runs_once
check "chat: Ctrl-C quits and restores the terminal" ctrl_c_quits_and_restores_the_terminal
check "chat: closing the terminal stops the node" closing_the_terminal_stops_the_node
check "chat: nodes that wait for a majority talk" nodes_without_a_majority_talk
check "chat: no window has a log line" no_window_has_a_log_line
