# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.PubSubPauseTest do
  use ExUnit.Case
  alias :barrel_p2p_test_cluster, as: Cluster

  test "the full channel to an unreachable node stops no broadcast" do
    flags = Enum.map(~w(-kernel connect_all true -kernel net_ticktime 600), &to_charlist/1)
    {:ok, cluster} = Cluster.start(3, %{args: flags})
    on_exit(fn -> Cluster.stop(cluster) end)
    [sender, healthy, paused] = nodes = Cluster.nodes(cluster)

    for node <- nodes do
      {:ok, _} = Cluster.call(cluster, node, Subscriber, :start, [[name: Paused]])
    end

    :ok = Cluster.await(cluster, sender, {Subscriber, :reaches?, [Paused, nodes]}, 60_000)
    true = Cluster.call(cluster, sender, Node, :connect, [paused])
    os_pid = to_string(Cluster.os_pid(cluster, paused))
    {_, 0} = System.cmd("kill", ["-STOP", os_pid])
    on_exit(fn -> System.cmd("kill", ["-CONT", os_pid]) end)

    messages = for n <- 1..20, do: :binary.copy(<<n>>, 1_000_000)
    :ok = Cluster.call(cluster, sender, Subscriber, :broadcast_each, [Paused, "news", messages])
    assert Cluster.call(cluster, healthy, Subscriber, :take, [Paused, 20]) == messages
    assert paused in Cluster.call(cluster, sender, Node, :list, [])
  end
end
