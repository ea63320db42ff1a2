# SPDX-License-Identifier: Apache-2.0
import Config

config :barrel_p2p,
  cluster_secret: System.fetch_env!("CLUSTER_SECRET"),
  auth_trust_mode: String.to_atom(System.get_env("TRUST_MODE", "tofu")),
  listen_port: 9200
