# SPDX-License-Identifier: Apache-2.0
defmodule Bench.Timer do
  @moduledoc "The state `{first, step}` gives each key its own time, so one statement can set them all."
  use BarrelP2P.Entity, name: :timers, store: {BarrelP2P.EctoStore, Bench.Repo}

  @impl true
  def init(key, :new), do: {:ok, {key, :never}}
  def init(key, {:saved, times}), do: {:ok, {key, times}}

  @impl true
  def handle_call(:change, _from, {key, _times}), do: {:reply, :ok, {key, make_ref()}}

  @impl true
  def dump({_key, times}), do: times

  @impl true
  def wake_at(key, {first, step}), do: first + key * step
  def wake_at(_key, _no_time), do: :never

  @impl true
  def handle_wake({key, times}) do
    :ets.insert(Bench.Wakes, {key, System.os_time(:millisecond) - wake_at(key, times)})
    {:noreply, {key, :never}}
  end
end

defmodule Bench.Wakes do
  @moduledoc "Measures wakes among a million keys in PostgreSQL, and the leases of kept keys, on three nodes."

  alias :barrel_p2p_test_cluster, as: Cluster
  alias :barrel_p2p_bench_libraries, as: Libraries

  @keys 1_000_000
  @idle_s 20
  @day_ms 86_400_000

  @spec run() :: :ok
  def run do
    {:ok, cluster} = Cluster.start(3, profile: :drop_in, args: [~c"-logger", ~c"level", ~c"error"])
    [first | _] = nodes = Cluster.nodes(cluster)
    pids = for node <- nodes, do: Cluster.os_pid(cluster, node)
    rows = Cluster.call(cluster, first, __MODULE__, :measure, [nodes, pids])
    Cluster.stop(cluster)
    :barrel_p2p_bench_table.print([~c"wakes", ~c"result"], rows)
  end

  @doc false
  @spec measure([node()], [charlist()]) :: [[charlist()]]
  def measure(nodes, pids) do
    :ok = Libraries.start_repo(nodes)
    :ok = Libraries.on_each(nodes, &start_counting/0)
    :ok = :barrel_p2p_bench_entity_sets.start(nodes, :timers, Bench.Timer.child_spec([]))
    empty = measure_idle(nodes, pids)

    # The restart makes the nodes take the keys over, as after a deploy.
    insert_keys()
    :ok = Libraries.on_each(nodes, &restart_timers/0)
    full = measure_idle(nodes, pids)

    rows =
      [
        {"idle: statements of a node in a second", Float.round(full.statements, 2)},
        {"idle: memory of a node beyond that with an empty table, KiB", div(full.bytes - empty.bytes, 1024)}
      ] ++ measure_steady(nodes) ++ measure_burst(nodes) ++ measure_leases(nodes, pids)

    for {title, result} <- rows, do: [to_charlist(title), to_charlist("#{result}")]
  end

  defp start_counting do
    table = :ets.new(__MODULE__, [:named_table, :public, {:heir, Process.whereis(:init), nil}])
    counter = :counters.new(1, [])
    :persistent_term.put(table, counter)
    :ok = :telemetry.attach(__MODULE__, [:bench, :repo, :query], &__MODULE__.count/4, counter)
  end

  @doc false
  @spec count([atom()], map(), map(), :counters.counters_ref()) :: :ok
  def count(_event, _measurements, _metadata, counter), do: :counters.add(counter, 1, 1)

  defp restart_timers do
    :ok = Supervisor.terminate_child(:kernel_safe_sup, {:barrel_p2p_entity, :timers})
    {:ok, _} = Supervisor.restart_child(:kernel_safe_sup, {:barrel_p2p_entity, :timers})
  end

  defp insert_keys do
    query(
      """
      INSERT INTO barrel_p2p_entities (name, key, version, wake_version, state)
      SELECT ':timers', n::text, md5(n::text)::uuid, md5(n::text)::uuid, $1 FROM generate_series(1, #{@keys}) AS n
      """,
      [:erlang.term_to_binary(:never)]
    )

    set_times(1..div(@keys, 100), now() + @day_ms, 1)
    query("VACUUM ANALYZE barrel_p2p_entities", [])
  end

  defp set_times(low..high//1, from, step) do
    first = from - low * step

    update = """
    UPDATE barrel_p2p_entities SET state = $1, wake_at = $2::bigint + key::bigint * $3::bigint
    WHERE name = ':timers' AND key IN (SELECT n::text FROM generate_series(#{low}, #{high}) AS n)
    """

    query(update, [:erlang.term_to_binary({first, step}), first, step])
  end

  defp query(statement, parameters), do: Bench.Repo.query!(statement, parameters, timeout: :infinity)

  # Waits for the end of the search that follows a takeover.
  defp measure_idle(nodes, pids) do
    :ok = :barrel_p2p_bench_callers.await(fn -> count_statements(nodes, 3) < 3 end)
    before = :barrel_p2p_bench_usage.cpu_nanos(pids)
    statements = count_statements(nodes, @idle_s)
    cpu = (:barrel_p2p_bench_usage.cpu_nanos(pids) - before) / 1.0e7 / @idle_s / length(nodes)
    %{statements: statements, cpu: cpu, bytes: Enum.max(on_each(nodes, &read_memory/0))}
  end

  defp count_statements(nodes, seconds) do
    read = fn -> on_each(nodes, fn -> :counters.get(:persistent_term.get(__MODULE__), 1) end) end
    before = read.()
    Process.sleep(seconds * 1000)
    Enum.max(Enum.zip_with(read.(), before, &-/2)) / seconds
  end

  defp read_memory do
    Enum.each(Process.list(), &:erlang.garbage_collect/1)
    Enum.sum(Keyword.values(:erlang.memory([:processes_used, :ets, :binary])))
  end

  defp measure_steady(nodes) do
    set_times(100_001..103_000, now() + 5000, 10)
    delays = await_wakes(nodes, 3000)
    [{"100 wakes a second: median, 99 % and longest delay, ms", summarize(delays)}]
  end

  defp measure_burst(nodes) do
    quiet = for key <- 1..1000, do: time_call(-key)
    due = now() + 15_000
    set_times(200_001..300_000, due, 0)
    Process.sleep(max(due - now(), 0))
    caller = Task.async(fn -> call_until_stopped(1, []) end)
    delays = await_wakes(nodes, 100_000)
    send(caller.pid, :stop)

    [
      {"100,000 due at once: time for all, s", Float.round(Enum.max(delays) / 1000, 1)},
      {"a call that saves, before: median, 99 % and longest, ms", summarize(quiet)},
      {"the same meanwhile, of a key that must start", summarize(Task.await(caller, :infinity))}
    ]
  end

  defp call_until_stopped(count, times) do
    receive do
      :stop -> times
    after
      10 -> call_until_stopped(count + 1, [time_call(@keys - count) | times])
    end
  end

  defp time_call(key) do
    {micros, :ok} = :timer.tc(fn -> Bench.Timer.call(key, :change) end)
    Float.round(micros / 1000, 1)
  end

  # Reads only the sizes until all have come.
  defp await_wakes(nodes, count) do
    if Enum.sum(on_each(nodes, fn -> :ets.info(__MODULE__, :size) end)) < count do
      Process.sleep(200)
      await_wakes(nodes, count)
    else
      delays = on_each(nodes, fn -> :ets.select(__MODULE__, [{{:_, :"$1"}, [], [:"$1"]}]) end)
      on_each(nodes, fn -> :ets.delete_all_objects(__MODULE__) end)
      Enum.concat(delays)
    end
  end

  defp measure_leases(nodes, pids) do
    on_each(nodes, fn -> Supervisor.terminate_child(:kernel_safe_sup, {:barrel_p2p_entity, :timers}) end)
    without = measure_idle(nodes, pids)
    options = [name: :kept, module: :barrel_p2p_bench_server, store: :memory, keep_running: true]
    :ok = :barrel_p2p_bench_entity_sets.start(nodes, :kept, :barrel_p2p_entity.child_spec(options))
    added = measure_idle(nodes, pids).cpu - without.cpu
    [{"the leases of a kept kind: share of a core on each node, %", Float.round(added, 2)}]
  end

  defp summarize(values) do
    sorted = Enum.sort(values)
    Enum.map_join([0.5, 0.99, 1.0], "; ", &:barrel_p2p_bench_figures.quantile(&1, sorted))
  end

  defp on_each(nodes, function) do
    Enum.map(:erpc.multicall(nodes, function), fn {:ok, result} -> result end)
  end

  defp now, do: System.os_time(:millisecond)
end
