# SPDX-License-Identifier: Apache-2.0
defmodule MyApp.ClusterTest do
  use ExUnit.Case
  alias :barrel_p2p_test_cluster, as: Cluster
  alias MyApp.{Cart, Conditions, Prices, Sales}

  setup do
    {:ok, cluster} = Cluster.start(3, applications: [:my_app])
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

  test "an order uses three nodes", %{cluster: cluster, nodes: [a, b, c] = nodes} do
    await(cluster, nodes, :sales_on?, [nodes])
    :ok = Cluster.call(cluster, a, Prices, :put, ["tea", 450])
    {:ok, _} = Cluster.call(cluster, b, Cart, :open, ["ada"])
    await(cluster, [b], :price?, ["tea", 450])
    await(cluster, [c], :cart?, ["ada"])

    assert Cluster.call(cluster, c, Cart, :add, ["ada", "tea"]) == :ok
    assert Cluster.call(cluster, c, Cart, :checkout, ["ada"]) == {:ok, 450}
    await(cluster, nodes, :total?, [450])
  end

  test "the singleton moves when its node is killed", %{cluster: cluster, nodes: nodes} do
    await(cluster, nodes, :sales_on?, [nodes])
    victim = node(Cluster.call(cluster, hd(nodes), Sales, :whereis, []))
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
