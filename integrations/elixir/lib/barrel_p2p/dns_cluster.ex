# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.DNSCluster do
  @moduledoc """
  Makes `DNSCluster` join the nodes that it finds, instead of keeping a channel open to each.

      {DNSCluster, query: "my-app.internal", resolver: BarrelP2P.DNSCluster}
  """

  @compile {:no_warn_undefined, DNSCluster.Resolver}

  # DNSCluster crashes if an attempt exceeds its `:connect_timeout`, 10 seconds by default.
  @join_ms 5000

  @doc "Joins a node, and returns whether that has succeeded. The log has the cause of a failure."
  @spec connect_node(node()) :: boolean()
  def connect_node(node), do: :barrel_p2p.join(node, await: @join_ms) == :ok

  @doc "Returns the members, which `DNSCluster` then skips."
  @spec list_nodes() :: [node()]
  def list_nodes, do: :barrel_p2p.members()

  @doc false
  defdelegate basename(node), to: DNSCluster.Resolver

  @doc false
  defdelegate lookup(query, type), to: DNSCluster.Resolver
end
