#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# An Erlang project made of the samples in install.md and releases.md: its release, the start script of relx,
# and `rebar3 shell'. The start script changed in relx 4.8; to test that one, put a rebar3 that includes it first in PATH.
. "$(dirname -- "$0")/common.sh"

node=my_app@$address
release=$work/release
my_app=$release/bin/my_app
export PIPE_DIR=$work/pipes/

build_release() {
    make_repository
    mkdir src config
    echo "{application, my_app, [{description, \"A user\"}, {vsn, \"0.1.0\"}, $(sample docs/how-to/releases.md '{applications,')]}." >src/my_app.app.src
    sample README.md '{deps,' >rebar.config
    sample docs/how-to/releases.md '{relx,' >>rebar.config
    sample docs/how-to/releases.md '-name my_app@' >config/vm.args
    sample docs/how-to/install.md '-start_epmd false' >>config/vm.args
    # for the release handler
    sed -i 's/\[my_app\]/[my_app, sasl]/' rebar.config
    echo '[].' | tee config/sys.config >"$work/remote.config"
    rebar3 tar
    mkdir "$release"
    tar -xzf _build/default/rel/my_app/my_app-0.1.0.tar.gz -C "$release"
}

configure_secret() {
    sample docs/how-to/authentication.md '[{barrel_p2p, [{cluster_secret' | tee "$release/releases/0.1.0/sys.config" >"$work/remote.config"
    sed -i "/^-epmd_module/s|\$| -config $work/remote|" "$release/releases/0.1.0/vm.args"
}

# Writes the file `token'.
create_token() {
    "$release/bin/barrel_p2p" authority init authority
    "$release/bin/barrel_p2p" token create --authority authority --cluster production \
        --contact "$address" >token
}

# No socket and no endpoint file exist, so the script connects as a client, to the default port.
controls_a_read_only_node() {
    local pid
    mkfifo "$work/started"
    exec 4<>"$work/started"
    echo "-eval 'file:write_file(\"$work/started\", \"\\n\")'" >"$work/started.args"
    ERL_AFLAGS="-args_file $work/started.args" read_only "$my_app" foreground >"$work/node.output" 2>&1 &
    pid=$!
    read -r -t $deadline -u 4
    prints "['$node']" read_only "$my_app" eval 'barrel_p2p:members().'
    in_terminal "$my_app remote_console" "($node)1> " 'barrel_p2p:members().' "['$node']"
    read_only "$my_app" stop
    wait "$pid"
}

is_not_running() {
    exits 1 "$my_app" ping
    output_has "not running"
}

lists_versions() {
    cd "$release"
    exits 0 sh -c "$(sample docs/how-to/releases.md 'my_app versions')"
    output_has permanent
}

stops() {
    local pid
    pid=$("$my_app" pid)
    kill -0 "$pid"
    "$my_app" stop
    await_exit "$pid"
}

# check_start_script LABEL
check_start_script() {
    require "$1: daemon" "$my_app" daemon
    check "$1: ping" prints pong "$my_app" ping
    check "$1: eval" prints "['$node']" "$my_app" eval 'barrel_p2p:members().'
    check "$1: rpc" prints 42 "$my_app" rpc erlang max '[6, 42]'
    check "$1: rpc of a missing function fails" exits 1 "$my_app" rpc erlang no_such_function
    check "$1: remote_console" in_terminal "$my_app remote_console" "($node)1> " 'barrel_p2p:members().' "['$node']"
    check "$1: versions" lists_versions
    check "$1: the tool needs no installed Erlang" tool_works_in_release "$release"
    check "$1: the commands leave no key directory and no pin" only_the_node_has_keys "$release"
    require "$1: pid and stop" stops
}

build_dev_release() {
    sed -i -e 's/{mode, prod}/{mode, dev}/' \
        -e "s|{copy.*erl_call.*|$(sample docs/how-to/releases.md '{template,'),|" rebar.config
    rm -r _build/default/rel
    exits 0 rebar3 release
    output_lacks "barrel_p2p: Source code not found"
}

control_dev_release() {
    cd _build/default/rel/my_app
    my_app=bin/my_app
    timeout $deadline "$my_app" daemon
    prints pong "$my_app" ping
    prints "['$node']" "$my_app" eval 'barrel_p2p:members().'
    prints pong env USE_NODETOOL=1 ERL_LIBS="$PWD/lib" "$my_app-0.1.0" ping
    stops
}

# The prompt of rebar3 appears before the applications have started.
shell_starts_cleanly() {
    in_terminal "$1" "Booted my_app" 'barrel_p2p_dist:listen_port().' "{ok,9100}"
    output_lacks "CLEAR TEXT" "CRASH REPORT" native_not_loaded
}

# The library is compiled again as by `rebar3 shell', with the flags of the node in the environment.
shows_documentation() {
    rm -r _build/default/lib/barrel_p2p/{doc,priv/barrel_p2p_nif.so}
    ERL_FLAGS="-args_file _build/default/lib/barrel_p2p/priv/barrel_p2p.args" rebar3 compile
    exits 0 erl -noinput -pa _build/default/lib/barrel_p2p/ebin -eval 'ok = c:h(barrel_p2p), ok = c:h(barrel_p2p, join), halt().'
    output_has "Joins through one or more contacts"
}

mkdir my_app
cd my_app
require "a release is built with $(rebar3 version)" build_release
check "ping fails while the node is down" is_not_running
check_start_script cookie
require "the tool of the release creates a token" create_token
BARREL_P2P_TOKEN=$(cat token)
export BARREL_P2P_TOKEN
check_start_script token
check "token: the script controls a node that may write nothing" controls_a_read_only_node
unset BARREL_P2P_TOKEN
configure_secret
check_start_script cluster_secret
check "relx finds the sources in mode dev" build_dev_release
check "the start script works in mode dev" control_dev_release
check "rebar3 shell starts cleanly" shell_starts_cleanly "$(sample docs/how-to/install.md 'rebar3 shell' | grep rebar3)"
check "rebar3 shell without the flags logs a command that works" \
    warns_of_clear_text "rebar3 shell --sname a" "Booted my_app" '{flushed, logger_std_h:filesync(default)}.' "{flushed,ok}" shell_starts_cleanly
check "h/1 and h/2 show the documentation" shows_documentation
