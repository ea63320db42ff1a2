#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Five nodes become a cluster, talk, lose one of them and get it back.
. "$(dirname -- "${BASH_SOURCE[0]}")/lib.sh"

# A node that is not a neighbour of $e calls the service there.
call_from_afar() {
    local far
    far=$(ask "$e" members | awk -v self="$e" '$1 != self && $3 == "false" { print $1; exit }')
    [ -n "$far" ] && ask "$far" rpc "$far" gen_event which_handlers '[{via, barrel_p2p, greeter}]'
}

scenario "Formation: five nodes with at most three neighbours each"
for node in "${nodes[@]}"; do start "$node" -barrel_p2p active_size 3; done
for node in "$b" "$c" "$d" "$e"; do
    check "$node joins through $a" ask "$node" join "$a"
done
check "each sees five members" see 5 "${nodes[@]}"

serve "$e" greeter
check "each finds a service of $e" find_service greeter "${nodes[@]}"
check "a node that is no neighbour of $e calls it" call_from_afar

key=$(identity "$e" key)
docker stop "$(container "$e")" >/dev/null
check "the others notice that $e has stopped" see 4 "$a" "$b" "$c" "$d"
docker restart "$(container "$e")" >/dev/null
check "it is a member again after docker restart" see 5 "${nodes[@]}"
check "it has the same key" says "$key" identity "$e" key

scenario "Formation: a volume at another address"
start "$a"
check "$a opens a persistent map" ask "$a" rpc "$a" barrel_p2p new_map '[carts, #{persist => true}]'
check "it stores an entry" says ok ask "$a" rpc "$a" barrel_p2p map_put '[carts, ada, tea]'
docker kill "$(container "$a")" >/dev/null
volume_of=$a start "$b"
check "$b opens the map" ask "$b" rpc "$b" barrel_p2p new_map '[carts, #{persist => true}]'
check "it has the entry" says tea ask "$b" rpc "$b" barrel_p2p map_get '[carts, ada]'
