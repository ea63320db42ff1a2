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

scenario "Authentication: tokens"
tool=$root/priv/bin/barrel_p2p
"$tool" authority init "$work/authority" >/dev/null
first=$("$tool" token create --authority "$work/authority" --cluster demo --contact "$a")
second=$("$tool" token create --authority "$work/authority" --cluster demo --contact "$a")
for node in "$a" "$b"; do token=$first start "$node"; done
token=$second start "$c"
check "three nodes join by their tokens" see 3 "$a" "$b" "$c"
remove "$b"
token=$first start "$b"
check "a new container takes the name of $b" see 3 "$a" "$b" "$c"
id=$("$tool" token show <<<"$second" | awk '$1 == "id" { print $2 }')
statement=$("$tool" token revoke "$id" --authority "$work/authority" --node none 2>/dev/null | awk '$1 == "statement" { print $2 }')
check "$a accepts the revocation of the second token" ask "$a" revoke "$statement"
check "its node is out" see 2 "$a" "$b"
