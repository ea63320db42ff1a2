#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# RabbitMQ beside the stock epmd: a cluster of two nodes, a mirrored queue, the loss of one node.
. "$(dirname -- "$0")/common.sh"

home=$(echo "$debian"/usr/lib/rabbitmq/lib/rabbitmq_server-*)
epmd_port=14369
page=docs/how-to/rabbitmq.md
flags=$(sample $page RABBITMQ_CTL_ERL_ARGS)
eval "$flags"

# exec_rabbitmq NAME PROGRAM ARGUMENT...: replaces the shell with a program of RabbitMQ for this node. All nodes and tools
# use OTP's own epmd module. With `RUNNING_UNDER_SYSTEMD' the server runs without a wrapper script.
exec_rabbitmq() {
    local name=$1 program=$2 port
    shift 2
    case $name in a) port=15001 ;; *) port=15002 ;; esac
    cd "$work/$name"
    exec env HOME="$work/$name" ERL_LIBS="$library:$debian/usr/lib/erlang/lib" ERL_EPMD_PORT=$epmd_port \
        RUNNING_UNDER_SYSTEMD=true RABBITMQ_CONF_ENV_FILE=/dev/null \
        RABBITMQ_USE_LONGNAME=true RABBITMQ_NODENAME="$name@127.0.0.1" \
        RABBITMQ_NODE_IP_ADDRESS=127.0.0.1 RABBITMQ_NODE_PORT=$port RABBITMQ_CONFIG_FILE="$work/rabbitmq.conf" \
        RABBITMQ_MNESIA_BASE="$work/$name/mnesia" RABBITMQ_LOG_BASE="$work/$name/log" \
        RABBITMQ_ENABLED_PLUGINS_FILE="$work/plugins" \
        "$home/sbin/$program" "$@"
}

rabbitmqctl() {
    local name=$1
    shift
    (exec_rabbitmq "$name" rabbitmqctl "$@")
}

start_node() {
    exec_rabbitmq "$1" rabbitmq-server >"$work/$1.output" 2>&1 &
    echo $! >"$work/$1.pid"
    rabbitmqctl "$1" wait --pid $! --timeout 120
    # On a slow machine that command runs for more than a minute, and then writes its key like any node.
    rm -rf "$work/$1"/data/rabbitmqcli-*
}

kill_node() {
    kill -KILL "$(cat "$work/$1.pid")"
}

client() {
    ERL_LIBS="$home/plugins" escript "$root/tools/foreign/amqp.escript" "$@"
}

is_carried() {
    eval "$(sample $page 'rabbitmqctl eval' | sed 's/^rabbitmqctl/& a/')" | grep 'b@127.0.0.1'
}

has_the_documented_settings() {
    prints "{{ok,35001},75000}" rabbitmqctl a eval '{barrel_p2p_dist:listen_port(), barrel_p2p_ticktime:idle_timeout_ms()}.'
}

is_mirrored() {
    rabbitmqctl a --silent list_queues name slave_pids | grep 'mirrored.*<b@127.0.0.1'
}

tools_leave_nothing() {
    for _ in 1 2 3; do rabbitmqctl a eval 'node().'; done
    prints "" find "$work" -path '*rabbitmqcli*'
}

for name in a b; do
    mkdir "$work/$name"
    echo "$cookie" >"$work/$name/.erlang.cookie"
    chmod 400 "$work/$name/.erlang.cookie"
done
echo '[].' >"$work/plugins"
cat >"$work/rabbitmq.conf" <<CONF
cluster_formation.peer_discovery_backend = classic_config
cluster_formation.classic_config.nodes.1 = a@127.0.0.1
cluster_formation.classic_config.nodes.2 = b@127.0.0.1
CONF

# OTP's tools would start one; here it has a port of its own and ends with this script.
ERL_EPMD_PORT= epmd -port $epmd_port -address 127.0.0.1 &

require "a node starts" start_node a
require "a second node joins it" start_node b
check "they are connected over this library" is_carried
check "the UDP port and the idle timeout are as documented" has_the_documented_settings
check "a queue is mirrored by policy" rabbitmqctl a set_policy all '^mirrored$' '{"ha-mode":"all"}'
check "a message is published at one node" client publish 15001 one
check "another one follows" client publish 15001 two
check "the other node has a copy of the queue" is_mirrored
check "the first message is read at the other node" client get 15002 one
check "rabbitmqctl leaves no key directory and no pin" tools_leave_nothing
check "one node is lost" kill_node a
check "the second message is read at the node that is left" client get 15002 two
