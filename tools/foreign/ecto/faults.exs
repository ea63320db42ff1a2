# SPDX-License-Identifier: Apache-2.0
ExUnit.start(timeout: 600_000)

defmodule FaultsTest do
  use ExUnit.Case
  alias :barrel_p2p_test_cluster, as: Cluster

  @env [
    idle_timeout_ms: 2000,
    keep_alive_ms: 500,
    probe_period_ms: 1000,
    suspect_timeout_ms: 1000
  ]
  # Enough for the keys of a node to share statements.
  @clients_per_node 12
  @cut_share 0.04
  @requests_per_phase 1500
  # That many carts are in use at a time. Each gets a limited number of requests, which bounds the search.
  @carts 48
  @requests_per_cart 40

  test "the model refuses a lost removal, a false conflict and a revived cart" do
    added = {{:add, 1}, {:ok, []}}
    assert judge([added, {{:remove, 1}, {:ok, [1]}}, {:items, {:ok, []}}])
    refute judge([added, {{:remove, 1}, {:ok, []}}, {:items, {:ok, [1]}}])
    assert judge([{{:add, 1}, {:error, {:save_failed, :unknown}}}, {:items, {:ok, [1]}}])
    refute judge([{{:add, 1}, {:error, {:save_failed, :conflict}}}, {:items, {:ok, [1]}}])
    refute judge([added, {:check_out, {:ok, [1]}}, {:items, {:ok, [1]}}])
  end

  test "a netsplit and cut connections under additions and removals" do
    :ok = Shop.start_repo()
    Shop.migrate(:up)
    {port, cutter} = Cutter.start_link()
    {:ok, cluster} = Cluster.start(3, env: @env)
    [a, b, c] = nodes = Cluster.nodes(cluster)

    for node <- nodes do
      :ok = Cluster.call(cluster, node, Shop, :start_repo, [[port: port, pool_size: 5]])
      :ok = Cluster.call(cluster, node, Shop, :start_carts, [])
    end

    scene = %{cluster: cluster, journal: :ets.new(:journal, [:public, :duplicate_bag])}
    scene = Map.put(scene, :notes, :ets.new(:notes, [:public]))
    clients = for node <- nodes, _ <- 1..@clients_per_node, do: start_client(scene, node)
    Cutter.cut(cutter, @cut_share)
    await_replies(scene, nodes)

    for groups <- [[[a, b], [c]], [[a], [b, c]]] do
      :ok = Cluster.partition(cluster, groups)
      for group <- groups, node <- group, do: await_members(cluster, node, length(group))
      await_replies(scene, nodes)
      :ok = Cluster.heal(cluster)
      for node <- nodes, do: await_members(cluster, node, 3)
      await_replies(scene, nodes)
    end

    for client <- clients, do: send(client.pid, :stop)
    Task.await_many(clients, :infinity)
    Cutter.cut(cutter, 0)
    for key <- Map.keys(list_histories(scene)), do: read_last(scene, a, key)

    histories = list_histories(scene)

    wrong =
      for {key, requests} <- histories, not Model.linearizable?(requests), do: {key, requests}

    results =
      Enum.frequencies(for {_key, request} <- :ets.tab2list(scene.journal), do: name(request))

    IO.puts("\nresult: #{length(wrong)} of #{map_size(histories)} carts are not linearizable")
    IO.puts("result: cuts #{inspect(Cutter.counts(cutter))}")
    IO.puts("result: requests #{inspect(results)}")
    assert Enum.take(wrong, 1) == []
    assert results[{:save_failed, :conflict}] > 0
    assert Enum.all?(Cutter.counts(cutter), fn {_fault, count} -> count > 0 end)
  end

  defp judge(steps) do
    Model.linearizable?(
      for {{request, result}, index} <- Enum.with_index(steps) do
        %{request: request, result: result, began: 2 * index, ended: 2 * index + 1}
      end
    )
  end

  defp start_client(scene, node), do: Task.async(fn -> run_client(scene, node) end)

  defp run_client(scene, node) do
    receive do
      :stop -> :ok
    after
      0 ->
        key = choose_key(scene.notes)
        attempt(scene, node, key, choose_request(scene.notes, key))
        run_client(scene, node)
    end
  end

  defp choose_key(notes) do
    slot = {:slot, :rand.uniform(@carts)}
    {slot, div(:ets.update_counter(notes, slot, 1, {slot, 0}), @requests_per_cart)}
  end

  # A removal names the last item of any client, which an old state lacks.
  defp choose_request(notes, key) do
    case {Enum.random([:add, :add, :add, :remove, :remove, :items, :check_out]),
          :ets.lookup(notes, key)} do
      {:remove, [{_key, item}]} ->
        {:remove, item}

      {kind, _last} when kind in [:add, :remove] ->
        item = stamp()
        :ets.insert(notes, {key, item})
        {:add, item}

      {kind, _last} ->
        kind
    end
  end

  defp attempt(scene, node, key, request) do
    began = stamp()
    result = Cluster.call(scene.cluster, node, Shop.Cart, :attempt, [key, request])

    :ets.insert(
      scene.journal,
      {key, %{request: request, result: result, began: began, ended: stamp()}}
    )

    if Model.outcome(result) == :ok, do: :ets.update_counter(scene.notes, node, 1, {node, 0})
    result
  end

  defp read_last(scene, node, key) do
    await(fn -> match?({:ok, _}, attempt(scene, node, key, :items)) end)
  end

  defp await_replies(scene, nodes) do
    count = &:ets.update_counter(scene.notes, &1, 0, {&1, 0})
    goals = for node <- nodes, do: {node, count.(node) + div(@requests_per_phase, length(nodes))}
    await(fn -> Enum.all?(goals, fn {node, goal} -> count.(node) >= goal end) end)
  end

  defp await_members(cluster, node, count) do
    await(fn -> length(Cluster.call(cluster, node, :barrel_p2p, :members, [])) == count end)
  end

  defp await(condition), do: :ok = :barrel_p2p_test_node.await(condition, 120_000)

  defp list_histories(scene) do
    Enum.group_by(:ets.tab2list(scene.journal), &elem(&1, 0), &elem(&1, 1))
  end

  defp name(%{result: {:ok, _items}}), do: :ok
  defp name(%{result: {:error, {:nodedown, _node}}}), do: :nodedown
  defp name(%{result: {:error, {step, cause}}}) when is_tuple(cause), do: {step, elem(cause, 0)}
  defp name(%{result: {:error, reason}}), do: reason

  defp stamp, do: System.unique_integer([:positive, :monotonic])
end
