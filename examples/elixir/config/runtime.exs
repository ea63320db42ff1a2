# SPDX-License-Identifier: Apache-2.0
import Config

if config_env() == :prod do
  config :barrel_p2p, cluster_secret: System.fetch_env!("CLUSTER_SECRET")
end

config :barrel_p2p,
  contact_nodes: System.get_env("CONTACT_NODES", ""),
  auth_trust_mode: String.to_atom(System.get_env("TRUST_MODE", "tofu"))

if port = System.get_env("LISTEN_PORT") do
  config :barrel_p2p, listen_port: String.to_integer(port)
end
