# SPDX-License-Identifier: Apache-2.0
defmodule MyApp.ClusterTest do
  use ExUnit.Case
  alias :barrel_p2p_test_cluster, as: Cluster
  alias MyApp.{Cart, Prices, Sales}
  @after_compile Cluster

  setup do
    {:ok, cluster} = Cluster.start(3, profile: :drop_in, applications: [:my_app])
    on_exit(fn -> :ok = Cluster.stop(cluster) end)
    %{cluster: cluster, nodes: Cluster.nodes(cluster)}
  end

  test "a price crosses a healed netsplit", %{cluster: cluster, nodes: [a, b, c]} do
    :ok = Cluster.partition(cluster, [[a, b], [c]])
    :ok = Cluster.call(cluster, a, Prices, :put, ["tea", 450])
    assert Cluster.call(cluster, c, Prices, :fetch, ["tea"]) == {:error, :no_price}
    :ok = Cluster.heal(cluster)
    await(cluster, [c], fn -> Prices.fetch("tea") == {:ok, 450} end)
  end

  test "carts and the total survive a deploy", %{cluster: cluster, nodes: [a, b, c] = nodes} do
    await(cluster, nodes, fn -> shared_by?(3) end)
    :ok = Cluster.call(cluster, a, Prices, :put, ["tea", 450])
    for customer <- 1..20, do: :ok = Cluster.call(cluster, a, Cart, :add, [customer, "tea"])
    assert Cluster.call(cluster, b, Cart, :checkout, [1]) == {:ok, 450}

    for node <- [a, b] do
      {:ok, _} = Cluster.call(cluster, node, :barrel_p2p, :drain, [[timeout: 50_000]])
      :ok = Cluster.stop_node(cluster, node)
    end

    for customer <- 2..20, do: assert(Cluster.call(cluster, c, Cart, :total, [customer]) == 450)
    assert Cluster.call(cluster, c, Sales, :total, []) == 450
  end

  test "the singleton moves when its node is killed", %{cluster: cluster, nodes: nodes} do
    await(cluster, nodes, fn -> shared_by?(3) and sales_on?(nodes) end)
    victim = node(Cluster.call(cluster, hd(nodes), :barrel_p2p_singleton, :whereis, [:sales]))
    :ok = Cluster.kill_node(cluster, victim)
    survivors = nodes -- [victim]
    await(cluster, survivors, fn -> sales_on?(survivors) end)
  end

  defp await(cluster, nodes, condition) do
    for node <- nodes, do: assert(Cluster.await(cluster, node, condition, 60_000) == :ok)
  end

  # Whether this node knows `count` nodes that can run the carts and the singleton.
  defp shared_by?(count) do
    owners = :barrel_p2p_shard.owners(Cart, "ada", count)
    candidates = Enum.flat_map(:barrel_p2p_leader.list(), & &1.candidates)
    length(owners) == count and length(candidates) == count
  end

  defp sales_on?(nodes) do
    pid = :barrel_p2p_singleton.whereis(:sales)
    is_pid(pid) and node(pid) in nodes
  end
end
