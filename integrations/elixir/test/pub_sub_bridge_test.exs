# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.PubSubBridgeTest do
  use ExUnit.Case
  alias :barrel_p2p_test_cluster, as: Cluster

  setup_all do
    flags = Enum.map(~w(-kernel connect_all true -kernel net_ticktime 60), &to_charlist/1)
    {:ok, cluster} = Cluster.start(3, %{args: flags})
    on_exit(fn -> Cluster.stop(cluster) end)
    nodes = Cluster.nodes(cluster)
    for node <- nodes, do: {:ok, _} = Cluster.call(cluster, node, :pg, :start, [Phoenix.PubSub])
    %{cluster: cluster, nodes: nodes}
  end

  for {name, topic} <- [{News, "news"}, {Heartbeats, "phx_presence:shard0"}] do
    test "nodes with either adapter get each message for #{topic} once", context do
      %{cluster: cluster, nodes: nodes} = context
      {name, topic} = {unquote(name), unquote(topic)}
      start_mixed(context, name, topic)
      pubsub = &(:ok = Cluster.call(cluster, &1, Phoenix.PubSub, &2, &3))
      take = &Cluster.call(cluster, &1, Subscriber, :take, [name, 1])

      for sender <- nodes do
        pubsub.(sender, :broadcast, [name, topic, sender])

        for target <- nodes do
          assert take.(target) == [sender]
          pubsub.(sender, :direct_broadcast, [target, name, topic, :direct])
          assert take.(target) == [:direct]
        end
      end
    end
  end

  defp start_mixed(%{cluster: cluster, nodes: [old | new]}, name, topic) do
    options = [name: name, topic: topic, pool_size: 2]
    start = &({:ok, _} = Cluster.call(cluster, &1, Subscriber, :start, [&2 ++ options]))
    await = &(:ok = Cluster.await(cluster, &1, {Subscriber, &2, &3}, 60_000))
    for node <- new, do: start.(node, [])
    start.(old, adapter: Phoenix.PubSub.PG2)
    await.(old, :has_workers?, [Module.concat(name, Adapter_2), 2])

    for node <- new do
      await.(node, :reaches?, [name, new])
      await.(node, :has_workers?, [Module.concat(name, Adapter), 3])
    end
  end
end
