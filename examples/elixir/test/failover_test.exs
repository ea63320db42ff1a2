# SPDX-License-Identifier: Apache-2.0
defmodule MyApp.FailoverTest do
  use ExUnit.Case
  alias :barrel_p2p_test_cluster, as: Cluster
  alias MyApp.{Cart, Prices}
  # Gives the anonymous functions of this module to the nodes.
  @after_compile Cluster

  @tag timeout: 180_000
  test "carts survive the kill of their node" do
    {:ok, cluster} = Cluster.start(3, profile: :drop_in, applications: [:my_app])
    on_exit(fn -> :ok = Cluster.stop(cluster) end)
    [a | _] = nodes = Cluster.nodes(cluster)
    all_run_carts = fn -> length(:barrel_p2p_shard.owners(Cart, 1, 3)) == 3 end
    for node <- nodes, do: :ok = Cluster.await(cluster, node, all_run_carts, 60_000)

    :ok = Cluster.call(cluster, a, Prices, :put, ["tea", 450])
    for customer <- 1..20, do: :ok = Cluster.call(cluster, a, Cart, :add, [customer, "tea"])

    [owner] = Cluster.call(cluster, a, :barrel_p2p_shard, :owners, [Cart, 20, 1])
    :ok = Cluster.kill_node(cluster, owner)
    :ok = Cluster.await_members(cluster, 60_000)

    [b | _] = Cluster.running(cluster)
    for customer <- 1..20, do: assert(Cluster.call(cluster, b, Cart, :total, [customer]) == 450)
  end
end
