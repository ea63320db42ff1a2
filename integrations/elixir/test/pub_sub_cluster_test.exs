# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.PubSubClusterTest do
  use ExUnit.Case
  alias :barrel_p2p_test_cluster, as: Cluster

  @deadline 60_000
  @heartbeats "phx_presence:Elixir.Presence_shard0"

  setup_all do
    # More nodes than an active view holds, so some are not neighbours.
    {:ok, cluster} = Cluster.start(5, %{env: [active_size: 3]})
    on_exit(fn -> Cluster.stop(cluster) end)
    %{cluster: cluster, nodes: Cluster.nodes(cluster)}
  end

  test "every subscriber gets each broadcast once, in the order of its sender", context do
    %{cluster: cluster, nodes: [first | _] = nodes} = context
    start_pubsub(cluster, nodes, name: Ordered)
    :ok = Cluster.call(cluster, first, Subscriber, :broadcast_series, [Ordered, 20, 50])

    for node <- nodes do
      series = Enum.group_by(take(cluster, node, Ordered, 1000), &elem(&1, 0), &elem(&1, 1))
      assert series == Map.new(1..20, &{&1, Enum.to_list(1..50)})
    end
  end

  test "the tree reaches every subscriber once, and opens no channel", context do
    %{cluster: cluster, nodes: nodes} = context
    sender = List.last(nodes)
    start_pubsub(cluster, nodes, name: Tree, via: :tree)
    close_channels(cluster, sender)

    large = :binary.copy("x", 300_000)
    :ok = pubsub(cluster, sender, :broadcast, [Tree, "news", large])
    for node <- nodes, do: assert(take(cluster, node, Tree, 1) == [large])
    :ok = Cluster.call(cluster, sender, Subscriber, :broadcast_series, [Tree, 10, 5])
    expected = for process <- 1..10, n <- 1..5, do: {process, n}
    for node <- nodes, do: assert(Enum.sort(take(cluster, node, Tree, 50)) == expected)
    assert take(cluster, sender, Tree, 0) == []
    assert Cluster.call(cluster, sender, Node, :list, []) == []
  end

  test "by default the heartbeats of a tracker open no channel", context do
    %{cluster: cluster, nodes: [sender | _] = nodes} = context
    start_pubsub(cluster, nodes, name: Tracked, topic: @heartbeats)
    close_channels(cluster, sender)

    delta = :binary.copy("x", 300_000)
    :ok = pubsub(cluster, sender, :broadcast, [Tracked, @heartbeats, delta])
    for node <- nodes, do: assert(take(cluster, node, Tracked, 1) == [delta])
    assert Cluster.call(cluster, sender, Node, :list, []) == []
  end

  test "late, repeated and lost heartbeats arrive once and in order, on any path", context do
    %{cluster: cluster, nodes: [_sender, target | _] = nodes} = context

    for {via, name} <- [auto: OrderAuto, tree: OrderTree, direct: OrderDirect] do
      start_pubsub(cluster, nodes, name: name, via: via, topic: @heartbeats)

      for arriving <- [[1, 3, 3, 2, 1, 6, 5, 4], [1, 6], [1, 5, 3, 6]] do
        send_heartbeats(context, name, [1, 2, 3, 4, 5, 6], arriving)
        control_receiver(cluster, target, name, :resume)
        assert take(cluster, target, name, 6) == [1, 2, 3, 4, 5, 6]
      end
    end
  end

  test "a heartbeat that its node does not send again is skipped", context do
    %{cluster: cluster, nodes: [sender, target | _] = nodes} = context
    start_pubsub(cluster, nodes, name: Skipped, topic: @heartbeats)

    # The second heartbeat alone exceeds the buffer.
    send_heartbeats(context, Skipped, [1, :binary.copy("x", 17_000_000), 3], [1, 3])
    control_receiver(cluster, target, Skipped, :resume)
    assert take(cluster, target, Skipped, 2) == [1, 3]

    control_receiver(cluster, sender, Skipped, :suspend)
    send_heartbeats(context, Skipped, [4, 5, 6], [4, 6])
    control_receiver(cluster, target, Skipped, :resume)
    assert take(cluster, target, Skipped, 2) == [4, 6]
  end

  test "the heartbeats of a restarted tracker follow those of the previous one", context do
    %{cluster: cluster, nodes: [sender, target | _] = nodes} = context
    start_pubsub(cluster, nodes, name: Restarted, topic: @heartbeats)
    control_receiver(cluster, sender, Restarted, :suspend)
    send_heartbeats(context, Restarted, [1, 2, 3], [1, 3])
    send_heartbeats(context, Restarted, [:new], [:new])
    control_receiver(cluster, target, Restarted, :resume)
    assert take(cluster, target, Restarted, 3) == [1, 3, :new]
  end

  test "a draining node gets broadcasts on both paths", context do
    %{cluster: cluster, nodes: [sender, draining | _] = nodes} = context
    names = [direct: DrainDirect, tree: DrainTree]
    for {via, name} <- names, do: start_pubsub(cluster, nodes, name: name, via: via)
    on_exit(fn -> Cluster.call(cluster, draining, :barrel_p2p, :undrain, []) end)
    {:ok, _} = Cluster.call(cluster, draining, :barrel_p2p, :drain, [])

    for {via, name} <- names do
      await_receivers(cluster, nodes -- [draining], name)
      :ok = pubsub(cluster, sender, :broadcast, [name, "news", via])
      assert take(cluster, draining, name, 1) == [via]
    end
  end

  test "a message reaches only its node, topic and PubSub, by its dispatcher", context do
    %{cluster: cluster, nodes: [first, second | others] = nodes} = context
    start_pubsub(cluster, nodes, name: One)
    start_pubsub(cluster, nodes, name: Two)
    target = pubsub(cluster, second, :node_name, [One])

    :ok = pubsub(cluster, first, :direct_broadcast, [target, One, "news", :direct, Subscriber])
    assert take(cluster, second, One, 1) == [{:marked, :direct}]
    :ok = pubsub(cluster, first, :broadcast, [One, "sport", :other_topic])
    :ok = pubsub(cluster, first, :broadcast, [Two, "news", :two])
    :ok = pubsub(cluster, first, :broadcast, [One, "news", :one, Subscriber])

    for node <- [first, second | others] do
      assert take(cluster, node, Two, 1) == [:two]
      assert take(cluster, node, One, 1) == [{:marked, :one}]
    end
  end

  test "broadcasts go on without a killed node, and reach it after its restart", context do
    %{cluster: cluster, nodes: [first, victim | others] = nodes} = context
    start_pubsub(cluster, nodes, name: Faults)
    :ok = Cluster.kill_node(cluster, victim)
    await_receivers(cluster, [first | others], Faults)
    :ok = pubsub(cluster, first, :broadcast, [Faults, "news", :without])
    for node <- [first | others], do: assert(take(cluster, node, Faults, 1) == [:without])

    :ok = Cluster.restart_node(cluster, victim)
    {:ok, _} = Cluster.call(cluster, victim, Subscriber, :start, [[name: Faults]])
    await_receivers(cluster, nodes, Faults)
    :ok = pubsub(cluster, first, :broadcast, [Faults, "news", :with])
    for node <- nodes, do: assert(take(cluster, node, Faults, 1) == [:with])
  end

  # A new process of the first node sends. The receiver of the second node stays suspended.
  defp send_heartbeats(%{cluster: cluster, nodes: [sender, target | _]}, name, sent, arriving) do
    control_receiver(cluster, target, name, :suspend)
    :ok = Cluster.call(cluster, sender, Subscriber, :broadcast_each, [name, @heartbeats, sent])
    :ok = Cluster.call(cluster, target, Subscriber, :disturb, [receiver(name), sent, arriving])
  end

  defp control_receiver(cluster, node, name, action) do
    :ok = Cluster.call(cluster, node, :sys, action, [receiver(name)])
  end

  defp receiver(name) do
    Module.concat([name, Adapter, "Receiver#{:erlang.phash2(@heartbeats, 8) + 1}"])
  end

  defp close_channels(cluster, node) do
    for peer <- Cluster.call(cluster, node, Node, :list, []) do
      Cluster.call(cluster, node, Node, :disconnect, [peer])
    end
  end

  defp start_pubsub(cluster, nodes, options) do
    for {node, size} <- Enum.with_index(nodes, 1) do
      {:ok, _} = Cluster.call(cluster, node, Subscriber, :start, [[pool_size: size] ++ options])
    end

    await_receivers(cluster, nodes, options[:name])
  end

  defp await_receivers(cluster, nodes, name) do
    for node <- nodes do
      assert Cluster.await(cluster, node, {Subscriber, :reaches?, [name, nodes]}, @deadline) ==
               :ok
    end
  end

  defp pubsub(cluster, node, function, arguments) do
    Cluster.call(cluster, node, Phoenix.PubSub, function, arguments)
  end

  defp take(cluster, node, name, count) do
    Cluster.call(cluster, node, Subscriber, :take, [name, count])
  end
end
