# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.DNSClusterTest do
  use ExUnit.Case
  alias :barrel_p2p_test_cluster, as: Cluster

  test "the resolver joins a node, and lists it without a channel" do
    {:ok, cluster} = Cluster.start(2, join: false)
    on_exit(fn -> Cluster.stop(cluster) end)
    [first, second] = Cluster.nodes(cluster)
    call = &Cluster.call(cluster, first, BarrelP2P.DNSCluster, &1, &2)

    assert call.(:list_nodes, []) == [first]
    assert call.(:connect_node, [second])
    assert call.(:list_nodes, []) == [first, second]
    assert Cluster.call(cluster, first, Node, :list, []) == []
    refute call.(:connect_node, [:"absent@127.0.0.1"])
  end
end
