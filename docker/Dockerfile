# SPDX-License-Identifier: Apache-2.0
#
# One node. Build it from the root of the checkout:
#
#   docker build -f docker/Dockerfile -t barrel_p2p-node .
#
# BASE is a Debian with Erlang/OTP 25 or newer. BARREL_P2P_PREBUILT is a native library in the
# checkout that was built on that Debian or an older one: Rust is not needed then.
# Without a registry, root can create a base:
#
#   debootstrap --variant=minbase bookworm root && tar -C root -c . | docker import - my-debian

ARG BASE=debian:bookworm

FROM ${BASE} AS build
RUN apt-get update \
 && apt-get install -y --no-install-recommends ca-certificates curl gcc libc6-dev make erlang-dev rebar3 \
 && rm -rf /var/lib/apt/lists/*
WORKDIR /barrel_p2p
COPY Cargo.toml Cargo.lock clippy.toml rebar.config rebar.lock Makefile ./
COPY tools tools
COPY native native
ARG BARREL_P2P_PREBUILT
RUN [ -n "$BARREL_P2P_PREBUILT" ] || sh tools/toolchain.sh
COPY include include
COPY priv priv
COPY erlang_src erlang_src
RUN make build

FROM ${BASE}
RUN apt-get update \
 && apt-get install -y --no-install-recommends erlang-base erlang-crypto erlang-inets \
 && rm -rf /var/lib/apt/lists/* \
 && useradd --create-home node
COPY --from=build /barrel_p2p/_build/default/lib/barrel_p2p/ebin /opt/barrel_p2p/ebin
COPY --from=build /barrel_p2p/priv /opt/barrel_p2p/priv
COPY docker/node.sh /opt/node.sh
RUN ln -s /opt/barrel_p2p/priv/bin/barrel_p2p /usr/local/bin/
USER node
WORKDIR /home/node
# node.sh puts node_dir here: the key, the maps and the jobs of the node
RUN mkdir data
VOLUME /home/node/data
EXPOSE 9100/udp
ENTRYPOINT ["sh", "/opt/node.sh"]
