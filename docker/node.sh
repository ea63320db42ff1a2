#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
#
# A node named after the address of its container. It needs BARREL_P2P_TOKEN or BARREL_P2P_TOKEN_FILE,
# or else COOKIE, the secret of the cluster. NODE is the part before the `@'. Arguments go to erl.
set -eu

address=$(hostname -i | awk '{ print $1 }')

if [ -n "${BARREL_P2P_TOKEN:-}${BARREL_P2P_TOKEN_FILE:-}" ]; then
    # The token has the cookie, and OTP must not write one.
    set -- -nocookie "$@"
else
    : "${COOKIE:?set BARREL_P2P_TOKEN to a token, or COOKIE to the secret of the cluster}"
    # The cookie goes through a file: arguments are visible to every process.
    rm -f "$HOME/.erlang.cookie"
    (umask 077; printf '%s' "$COOKIE" > "$HOME/.erlang.cookie"; chmod 400 "$HOME/.erlang.cookie")
fi
unset COOKIE

# The next container on this volume may have another address, and so another name. A directory in
# the arguments is probably on another volume, and its data must stay there.
case " $* " in
    *" data_dir "* | *" node_dir "*) ;;
    *) export BARREL_P2P_NODE_DIR="${BARREL_P2P_NODE_DIR:-/home/node/data/node}" ;;
esac

exec erl +Q 65536 -noinput -name "${NODE:-node}@$address" -pa /opt/barrel_p2p/ebin \
    -args_file /opt/barrel_p2p/priv/barrel_p2p.args "$@" \
    -eval '{ok, _} = application:ensure_all_started(barrel_p2p), io:format("~s is up~n", [node()]).'
