#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# A node shakes hands with OpenSSL's QUIC, in both roles. openssl/peer.c is the other end.
. "$(dirname -- "$0")/common.sh"

export ERL_LIBS=$library
node=node@127.0.0.1
# Each run of the peer has a new key, so this number gives it a new name and port.
run=9200

build_peer() {
    cc -Wall -Werror -o peer "$root/tools/foreign/openssl/peer.c" -I"$FOREIGN_OPENSSL/include" \
        -L"$FOREIGN_OPENSSL/lib" -Wl,-rpath,"$FOREIGN_OPENSSL/lib" -lssl -lcrypto
    "$FOREIGN_OPENSSL/bin/openssl" req -x509 -newkey ed25519 -noenc -subj /CN=peer -keyout key.pem -out cert.pem
}

start_node() {
    mkfifo started
    erl -noinput -args_file "$root/priv/barrel_p2p.args" -name $node -setcookie "$cookie" -barrel_p2p listen_port 9100 \
        -eval '{ok, _} = application:ensure_all_started(barrel_p2p), os:cmd("echo >started")' >node.output 2>&1 &
    timeout $deadline cat started
}

# initiator GROUPS [WRONG_FIELD]
initiator() {
    ./peer initiator 9100 "$1" "$cookie" "peer$run@127.0.0.1" "$node" "${@:2}"
}

# acceptor GROUPS [WRONG_FIELD]
acceptor() {
    ./peer acceptor $run "$1" "$cookie" "peer$run@127.0.0.1" "$node" "${@:2}" | {
        read -r _listening
        # The join itself fails, because the peer does not gossip.
        "$library/barrel_p2p/priv/bin/barrel_p2p" join "peer$run@127.0.0.1:$run" --timeout 3 >join.output 2>&1 || true
        cat
    }
}

ends_with() {
    output=$("${@:2}") || true
    echo "$output"
    output_has "$1"
}

# handshake NAME RESULT ROLE ARGUMENT...
handshake() {
    run=$((run + 1))
    check "openssl: as $3, $1" ends_with "${@:2}"
}

require "openssl: the peer compiles" build_peer
require "openssl: the node starts" start_node
for role in initiator acceptor; do
    handshake "it is admitted" "accepted: X25519MLKEM768" $role X25519MLKEM768
    for field in exporter signature; do
        handshake "a wrong $field is refused" "application 3 refused" $role X25519MLKEM768 $field
    done
done
handshake "it is asked for another key share" "accepted: X25519MLKEM768" initiator '*x448:X25519MLKEM768'
for group in x25519 secp256r1; do
    handshake "it is refused as an older release with $group" "application 4 version" initiator $group
done
# 296 is the TLS alert handshake_failure.
handshake "it is refused without a common group" "transport 296" initiator x448
handshake "an unknown version is refused" "application 4 version" initiator X25519MLKEM768 version
cookie=$secret handshake "another secret is refused" "application 3 refused" initiator X25519MLKEM768
node=other@127.0.0.1 handshake "a wrong name is refused" "application 3 refused" initiator X25519MLKEM768
