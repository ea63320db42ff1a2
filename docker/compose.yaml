# SPDX-License-Identifier: Apache-2.0
#
# Five nodes on a network of their own. Their token names two of them as contacts, so that each
# of the two finds the other after a restart:
#
#   barrel_p2p authority init authority
#   export BARREL_P2P_TOKEN=$(barrel_p2p token create --authority authority --cluster demo --contact node@172.30.91.11,node@172.30.91.12)
#   docker compose -f docker/compose.yaml build a
#   docker compose -f docker/compose.yaml up --detach
#   docker compose -f docker/compose.yaml exec a barrel_p2p members

x-node: &node
  image: barrel_p2p-node
  build:
    context: ..
    dockerfile: docker/Dockerfile
    args:
      BASE: ${BASE:-debian:bookworm}
  environment:
    BARREL_P2P_TOKEN: ${BARREL_P2P_TOKEN:?}
    BARREL_P2P_REVOKED: ${BARREL_P2P_REVOKED:-}
  init: true
  stop_grace_period: 5s

services:
  a:
    <<: *node
    networks: {cluster: {ipv4_address: 172.30.91.11}}
  b:
    <<: *node
    networks: {cluster: {ipv4_address: 172.30.91.12}}
  c:
    <<: *node
    networks: {cluster: {ipv4_address: 172.30.91.13}}
  d:
    <<: *node
    networks: {cluster: {ipv4_address: 172.30.91.14}}
  e:
    <<: *node
    networks: {cluster: {ipv4_address: 172.30.91.15}}

networks:
  cluster:
    internal: true
    ipam:
      config:
        - subnet: 172.30.91.0/24
