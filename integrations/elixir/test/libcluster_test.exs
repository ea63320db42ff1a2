# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.LibclusterTest do
  use ExUnit.Case
  alias :barrel_p2p_test_cluster, as: Cluster
  alias BarrelP2P.Libcluster

  test "the callbacks join a node, list it without a channel, and keep it while it runs" do
    {:ok, cluster} = Cluster.start(2, %{join: false})
    on_exit(fn -> Cluster.stop(cluster) end)
    [first, second] = Cluster.nodes(cluster)
    topology = Libcluster.topology(strategy: Strategy)

    call = fn key, arguments ->
      {module, function, []} = topology[key]
      Cluster.call(cluster, first, module, function, arguments)
    end

    assert call.(:list_nodes, []) == [first]
    assert call.(:connect, [second]) == true
    assert call.(:list_nodes, []) == [first, second]
    assert Cluster.call(cluster, first, Node, :list, []) == []
    assert call.(:disconnect, [second]) == true
    assert call.(:list_nodes, []) == [first, second]
  end

  test "the options of the strategy are kept" do
    topology = Libcluster.topology(strategy: Strategy, config: [query: "app.internal"])
    assert {topology[:strategy], topology[:config]} == {Strategy, [query: "app.internal"]}
    assert Enum.sort(Libcluster.topology(topology)) == Enum.sort(topology)
  end

  test "a missing strategy and another callback are refused" do
    for options <- [[], [my_app: [strategy: Strategy]], %{strategy: Strategy}] do
      assert_raise ArgumentError, ~r/with :strategy/, fn -> Libcluster.topology(options) end
    end

    assert_raise ArgumentError, ~r/remove the option :connect/, fn ->
      Libcluster.topology(strategy: Strategy, connect: {:net_kernel, :connect_node, []})
    end
  end
end
