# SPDX-License-Identifier: Apache-2.0
defmodule MyApp.ClusterTest do
  use ExUnit.Case
  alias :barrel_p2p_test_cluster, as: Cluster
  alias MyApp.{Cart, Conditions, Prices, Sales}

  setup do
    # With min_members, no node starts the singleton or the carts before it has joined.
    {:ok, cluster} = Cluster.start(3, applications: [:my_app], env: [min_members: 3])
    on_exit(fn -> :ok = Cluster.stop(cluster) end)
    %{cluster: cluster, nodes: Cluster.nodes(cluster)}
  end

  test "a price crosses a healed partition", %{cluster: cluster, nodes: [a, b, c]} do
    :ok = Cluster.partition(cluster, [[a, b], [c]])
    :ok = Cluster.call(cluster, a, Prices, :put, ["tea", 450])
    assert Cluster.call(cluster, c, Prices, :fetch, ["tea"]) == {:error, :no_price}
    :ok = Cluster.heal(cluster)
    assert Cluster.await(cluster, c, {Conditions, :price?, ["tea", 450]}, 60_000) == :ok
  end

  test "carts and the total survive a deploy", %{cluster: cluster, nodes: [a, b, c] = nodes} do
    await(cluster, nodes, :shared_by?, [3])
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

  test "carts survive the kill of their node", %{cluster: cluster, nodes: [a | _] = nodes} do
    await(cluster, nodes, :shared_by?, [3])
    :ok = Cluster.call(cluster, a, Prices, :put, ["tea", 450])
    for customer <- 1..20, do: :ok = Cluster.call(cluster, a, Cart, :add, [customer, "tea"])

    [victim] = Cluster.call(cluster, a, :barrel_p2p_shard, :owners, [Cart, 20, 1])
    :ok = Cluster.kill_node(cluster, victim)
    :ok = Cluster.await_members(cluster, 60_000)
    [b | _] = Cluster.running(cluster)
    for customer <- 1..20, do: assert(Cluster.call(cluster, b, Cart, :total, [customer]) == 450)
  end

  test "the singleton moves when its node is killed", %{cluster: cluster, nodes: nodes} do
    await(cluster, nodes, :sales_on?, [nodes])
    victim = node(Cluster.call(cluster, hd(nodes), :barrel_p2p_singleton, :whereis, [:sales]))
    :ok = Cluster.kill_node(cluster, victim)
    survivors = nodes -- [victim]
    await(cluster, survivors, :sales_on?, [survivors])
  end

  defp await(cluster, nodes, condition, arguments) do
    for node <- nodes do
      assert Cluster.await(cluster, node, {Conditions, condition, arguments}, 60_000) == :ok
    end
  end
end
