# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.EntityTest do
  use ExUnit.Case
  alias :barrel_p2p_test_cluster, as: Cluster

  @moduletag :capture_log

  defmodule Custom do
    alias BarrelP2P.Entity
    # An alias must not change the code that `use` adds.
    alias String, as: BarrelP2P, warn: false
    @idle :timer.minutes(5)
    use Entity, name: {:custom, 1}, module: Counter, store: :memory, idle: @idle, partitions: 2

    def child_spec(options), do: %{super(options) | id: :custom}

    @doc "An override may have documentation."
    def call(key, request, timeout), do: {timeout, super(key, request, timeout)}

    @impl true
    defdelegate init(key, saved), to: Counter
    @impl true
    defdelegate handle_call(request, from, state), to: Counter
  end

  defmodule Tags do
    use BarrelP2P.Entity, store: {:map, :tags}, partitions: 1

    @impl true
    def init(_key, {:saved, tags}), do: {:ok, tags}
    @impl true
    def handle_call(:get, _from, tags), do: {:reply, Enum.sort(tags), tags}
    @impl true
    def merge(_key, ours, theirs), do: MapSet.union(ours, theirs)
  end

  defmodule Storeless do
    use BarrelP2P.Entity

    @impl true
    defdelegate init(key, saved), to: Counter
    @impl true
    defdelegate handle_call(request, from, state), to: Counter
  end

  setup do
    :ok = :barrel_p2p_shard_children.discard_state(Counter, :all)
  end

  describe "use" do
    test "the name and the module default to the module" do
      assert options(Counter.child_spec([])) ==
               %{name: Counter, module: Counter, store: :memory, partitions: 8}
    end

    test "the options of the supervisor override those of use, as a list or a map" do
      for given <- [[partitions: 4], %{partitions: 4}] do
        assert options(Custom.child_spec(given)) ==
                 %{
                   name: {:custom, 1},
                   module: Counter,
                   store: :memory,
                   idle: 300_000,
                   partitions: 4
                 }
      end
    end

    test "the functions can be overridden, and reach the name of use" do
      :ok = :barrel_p2p_shard_children.discard_state({:custom, 1}, :all)
      start_supervised!(Custom)
      assert Custom.call(:key, {:add, 2}) == {30_000, 2}
      assert :barrel_p2p_entity.call({:custom, 1}, :key, :get, 30_000) == 2
      assert stop_supervised(:custom) == :ok
    end

    test "merge resolves a conflict" do
      {:ok, _} = :barrel_p2p_map.new(:tags)

      for fence <- [1, 2],
          do: :ok = :barrel_p2p_map.put(:tags, {:key, fence}, MapSet.new([fence]))

      start_supervised!(Tags)
      assert Tags.call(:key, :get) == [1, 2]
    end

    test "the store must be given, in use or in the supervisor" do
      assert {:error, {{:missing_option, :store, _remedy}, _}} = start_supervised(Storeless)
      start_supervised!({Storeless, store: :memory})
      assert Storeless.call(:key, :get) == 0
    end

    test "a wrong option is named" do
      assert {:error, {{:invalid_option, {:idel, 5}}, _}} = start_supervised({Counter, idel: 5})
      assert_raise ArgumentError, ~r/keyword list, got: :a$/, fn -> Counter.child_spec(:a) end
    end
  end

  describe "on a node without a name" do
    setup do
      start_supervised!(Counter)
      :ok
    end

    for round <- 1..3 do
      test "test #{round} of the same key begins with a new state" do
        refute Node.alive?()
        assert Counter.call(:key, {:add, 1}) == 1
      end
    end

    test "call, cast and delete affect one key" do
      assert Counter.call("ada", {:add, 1}) == 1
      assert Counter.cast("bob", {:add, 2}) == :ok
      assert Counter.delete("ada") == :ok
      assert {Counter.call("ada", :get), Counter.call("bob", :get)} == {0, 2}
    end

    test "a state outlasts its supervisor until it is discarded" do
      assert Counter.call(:key, {:add, 1}) == 1
      stop_supervised!({:barrel_p2p_entity, Counter})
      start_supervised!(Counter)
      assert Counter.call(:key, :get) == 1

      stop_supervised!({:barrel_p2p_entity, Counter})
      :ok = :barrel_p2p_shard_children.discard_state(Counter, :all)
      start_supervised!(Counter)
      assert Counter.call(:key, :get) == 0
    end

    test "an exception fails the call and keeps the state" do
      assert Counter.call(:key, {:add, 1}) == 1
      reason = catch_exit(run(fn _, _ -> raise "broken" end))
      assert {{%RuntimeError{message: "broken"}, _}, {:barrel_p2p_entity, :call, _}} = reason
      assert Counter.call(:key, :get) == 1
    end

    test "another process answers with GenServer.reply, while the key serves other calls" do
      test = self()

      defer = fn from, count ->
        send(test, {:deferred, from})
        {:noreply, count}
      end

      caller = Task.async(fn -> run(defer) end)
      assert_receive {:deferred, {pid, _tag} = from}
      assert pid == caller.pid
      assert Counter.call(:key, {:add, 1}) == 1
      GenServer.reply(from, :late)
      assert Task.await(caller, :infinity) == :late
    end

    test "a callback awaits a task that calls another key" do
      ask = fn -> Counter.call(:other, {:add, 7}) end
      assert run(fn _, count -> {:reply, Task.await(Task.async(ask), :infinity), count} end) == 7
    end

    test "handle_info gets the result of a task, and the key keeps its process" do
      assert Counter.call(:key, {:add, 1}) == 1
      pid = :barrel_p2p_entity.whereis(Counter, :key)
      assert run_task(fn from -> {:add, 2, from} end) == 3
      assert run(fn _, count -> {:reply, self(), count} end) == pid
    end

    test "the crash of a task fails the deferred call and keeps the state" do
      assert Counter.call(:key, {:add, 1}) == 1
      assert {:broken, _} = catch_exit(run_task(fn _ -> exit(:broken) end))
      assert Counter.call(:key, :get) == 1
    end

    test "a queue with keyword options repeats a job, which calls an entity" do
      start_supervised!(
        {:barrel_p2p_queue, queue: :additions, run: {__MODULE__, :add}, backoff: {1, 1}}
      )

      assert :barrel_p2p_queue.add(:additions, :key, self(), delay: 1) == :ok
      assert_receive {:count, 2}
    end
  end

  test "a map keeps a state through a kill and a discard, until delete" do
    start_supervised!({Counter, store: {:map, :counters}})
    assert Counter.call(:key, {:add, 1}) == 1
    assert {:killed, _} = catch_exit(run(fn _, _ -> Process.exit(self(), :kill) end))
    stop_supervised!({:barrel_p2p_entity, Counter})
    :ok = :barrel_p2p_shard_children.discard_state(Counter, :all)

    start_supervised!({Counter, store: {:map, :counters}})
    assert Counter.call(:key, :get) == 1
    assert Counter.delete(:key) == :ok
    assert Counter.call(:key, :get) == 0
  end

  test "a node that runs no entities calls those of another node" do
    {:ok, cluster} = Cluster.start(2)
    on_exit(fn -> Cluster.stop(cluster) end)
    [a, b] = Cluster.nodes(cluster)
    {:ok, _} = Cluster.call(cluster, a, Supervisor, :start_child, [:kernel_safe_sup, Counter])
    assert Cluster.call(cluster, b, Counter, :call, [:key, {:add, 1}]) == 1
    assert Cluster.call(cluster, a, Counter, :call, [:key, :get]) == 1
  end

  def add(_key, _test, %{attempt: 1}), do: {:error, :not_yet}

  def add(key, test, %{attempt: attempt}) do
    send(test, {:count, Counter.call(key, {:add, attempt})})
    :ok
  end

  defp options(%{start: {:barrel_p2p_entity, :start_link, [options]}}), do: options
  defp run(function), do: Counter.call(:key, {:run, function})

  defp run_task(function) do
    run(fn from, count ->
      Task.async(fn -> function.(from) end)
      {:noreply, count}
    end)
  end
end
