#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Which nodes are admitted, and which are refused.
. "$(dirname -- "${BASH_SOURCE[0]}")/lib.sh"

scenario "Authentication: tofu"
start "$a"
start "$b"
check "$b joins $a" ask "$b" join "$a"
old=$(identity "$b" fingerprint)
check "$a has pinned its key" says "$old" ask "$a" trust list

remove "$b"
start "$b"
check "another key under this name is refused" says "has pinned another key" ask "$b" join "$a"
new=$(identity "$b" fingerprint)
check "the log names both fingerprints and the remedy" \
    says "$old*barrel_p2p_dist_keys:*$new" docker logs "$(container "$a")"

cookie=another_secret start "$c"
check "another cookie is refused" says "most likely for another secret" ask "$c" join "$a"
check "the log says so" says "does not hold our cluster secret" docker logs "$(container "$a")"

scenario "Authentication: strict"
start "$a" -barrel_p2p auth_trust_mode strict
start "$b"
check "an unknown key is refused" says "admits placed keys only" ask "$b" join "$a"
ask "$a" trust add "$b" "$(identity "$b" key)" >/dev/null
check "it is accepted after trust add" ask "$b" join "$a"

scenario "Authentication: a rotated key"
start "$a"
start "$b"
check "$b joins $a" ask "$b" join "$a"
old=$(identity "$b" fingerprint)
ask "$b" identity rotate >/dev/null
new=$(identity "$b" fingerprint)
check "$b has another key" test "$new" != "$old"
check "$a has pinned the new one" says "$new" ask "$a" trust list
check "both see two members" see 2 "$a" "$b"
