# SPDX-License-Identifier: Apache-2.0
defmodule ClusterTest do
  use ExUnit.Case

  test "a cluster is stopped after its owner has ended" do
    {:ok, cluster} = :barrel_p2p_test_cluster.start(2, %{})
    on_exit(fn -> assert :barrel_p2p_test_cluster.stop(cluster) == :ok end)
    [first, _] = nodes = :barrel_p2p_test_cluster.nodes(cluster)
    assert :barrel_p2p_test_cluster.call(cluster, first, :barrel_p2p, :members, []) == nodes
  end
end
