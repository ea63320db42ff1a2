# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.Libcluster do
  @moduledoc """
  Makes libcluster join the nodes that its strategy finds, instead of connecting to each.

      topology = BarrelP2P.Libcluster.topology(strategy: Cluster.Strategy.Gossip)
      {Cluster.Supervisor, [[my_app: topology]]}
  """

  @callbacks [
    connect: {:barrel_p2p, :connect_node, []},
    disconnect: {:barrel_p2p, :disconnect_node, []},
    # The default lists open channels, so each poll would report idle members as new.
    list_nodes: {:barrel_p2p, :members, []}
  ]

  @doc """
  Adds `:connect`, `:disconnect` and `:list_nodes` to the options of a topology.

  Raises `ArgumentError` if `:strategy` is missing, or if one of the three has another value.
  """
  @spec topology(keyword()) :: keyword()
  def topology(options) do
    if not (Keyword.keyword?(options) and Keyword.has_key?(options, :strategy)) do
      raise ArgumentError,
            "expected the options of one topology as a keyword list with :strategy, " <>
              "such as [strategy: Cluster.Strategy.Gossip]"
    end

    Keyword.merge(options, @callbacks, fn
      _key, same, same -> same
      key, _, _ -> raise ArgumentError, "remove the option #{inspect(key)}: topology/1 sets it"
    end)
  end
end
