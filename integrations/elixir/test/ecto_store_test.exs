# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.EctoStoreTest do
  use ExUnit.Case
  alias :barrel_p2p_test_cluster, as: Cluster
  alias BarrelP2P.EctoStore
  @after_compile Cluster

  @moduletag :postgres
  @moduletag :capture_log

  # `ecto_store_SUITE` runs a copy of these tests, and names the file in `RELEASED_TABLE`.
  @released_table "../../ct/releases/compat_SUITE_data/509d085/entities.sql"

  setup_all do
    dir = Postgres.create()

    on_exit(fn ->
      if Postgres.running?(dir), do: Postgres.kill(dir)
      File.rm_rf!(dir)
    end)

    %{dir: dir}
  end

  setup %{dir: dir} do
    if not Postgres.running?(dir), do: Postgres.start(dir)
    :ok = EctoStore.Migration.down()
    :ok = EctoStore.Migration.up()
    :ok = :barrel_p2p_shard_children.discard_state(:carts, :all)
    %{store: EctoStore.for_entities(Repo, :carts)}
  end

  test "each name and key has a row of its own, also if it looks like SQL" do
    terms = [:carts, "carts", 1, "1", "'; DROP TABLE barrel_p2p_entities; --", <<0, 255>>]
    rows = for name <- terms, key <- terms, do: {EctoStore.for_entities(Repo, name), key}
    for {store, key} <- rows, do: {:ok, _} = EctoStore.save(store, key, {store, key}, :undefined)
    :ok = EctoStore.Migration.up()
    for {store, key} <- rows, do: assert({:ok, {^store, ^key}, _} = EctoStore.load(store, key))
  end

  test "each row of the table that 509d085 has written opens" do
    :ok = EctoStore.Migration.down()
    statements = "RELEASED_TABLE" |> System.get_env(@released_table) |> File.read!()

    for statement <- String.split(statements, ";\n", trim: true) do
      {:ok, _} = Repo.query(statement)
    end

    :ok = EctoStore.Migration.up()
    keys = [42, -7, "ada", "é \"%", :"a b", {:shop, 42}, [1, 2], %{id: 7}]

    for name <- [:carts, MyApp.Board], key <- keys do
      store = EctoStore.for_entities(Repo, name)
      assert {:ok, {^name, ^key}, version} = EctoStore.load(store, key)
      assert {:ok, next} = EctoStore.save(store, key, :updated, version)
      assert EctoStore.load(store, key) == {:ok, :updated, next}
    end

    others = "SELECT name FROM barrel_p2p_entities WHERE state <> $1"
    assert Repo.query(others, [:erlang.term_to_binary(:updated)]) == {:ok, %{rows: []}}
  end

  test "the longest name and key fit the index, and a large state its row" do
    text = &binary_part(Base.encode64(:rand.bytes(&1)), 0, &1)
    store = EctoStore.for_entities(Repo, text.(498))
    key = text.(1998)
    state = :rand.bytes(2_000_000)
    {:ok, version} = EctoStore.save(store, key, state, :undefined)
    assert EctoStore.load(store, key) == {:ok, state, version}
    assert {:error, {:unsupported_key, _}} = EctoStore.load(store, key <> "x")
    assert_raise ArgumentError, fn -> EctoStore.for_entities(Repo, text.(499)) end
  end

  for isolation <- ["read committed", "serializable"] do
    test "one of several writers of a key succeeds, with #{isolation}", %{store: store} do
      on_exit(fn -> {:ok, _} = Repo.query("ALTER ROLE shop RESET ALL") end)
      setting = "default_transaction_isolation = '#{unquote(isolation)}'"
      {:ok, _} = Repo.query("ALTER ROLE shop SET #{setting}")

      Enum.reduce(1..10, :undefined, fn _round, version ->
        save = fn writer -> {EctoStore.save(store, :key, writer, version), writer} end
        results = for {:ok, result} <- Task.async_stream(1..6, save, race()), do: result

        assert [{{:ok, next}, winner}] =
                 Enum.reject(results, &match?({{:error, :conflict}, _}, &1))

        assert EctoStore.load(store, :key) == {:ok, winner, next}
        next
      end)
    end
  end

  test "a writer from before a delete cannot touch the new life of its key", %{store: store} do
    {:ok, first} = EctoStore.save(store, :key, :old, :undefined)
    assert EctoStore.delete(store, :key, first) == :ok
    assert EctoStore.load(store, :key) == :not_found
    assert EctoStore.save(store, :key, :revived, first) == {:error, :conflict}
    {:ok, second} = EctoStore.save(store, :key, :new, :undefined)
    assert EctoStore.save(store, :key, :revived, first) == {:error, :conflict}
    assert EctoStore.delete(store, :key, first) == {:error, :conflict}
    assert EctoStore.load(store, :key) == {:ok, :new, second}
  end

  test "a missing migration is named" do
    :ok = EctoStore.Migration.down()
    start_supervised!(Cart)
    assert {:start_failed, {:load_failed, {:database, message}}} = Cart.add(1, :tea)
    assert message =~ "Migration.up()"
  end

  test "entities get their name from the library" do
    start_supervised!(Cart)
    :ok = Cart.add(42, :tea)

    assert Repo.query("SELECT name, key FROM barrel_p2p_entities") ==
             {:ok, %{rows: [[":carts", "42"]]}}

    :ok = Cart.delete(42)
    assert Repo.query("SELECT key FROM barrel_p2p_entities") == {:ok, %{rows: []}}
  end

  test "in an outage requests fail, and no key looks new", %{dir: dir, store: store} do
    {:ok, _} = EctoStore.save(store, :stored, [:rum], :undefined)
    start_supervised!(Cart)
    :ok = Cart.add(:running, :tea)
    Postgres.kill(dir)
    assert {:save_failed, {:database, _}} = Cart.add(:running, :lost)
    assert {:start_failed, {:load_failed, {:database, _}}} = Cart.add(:stored, :lost)
    Postgres.start(dir)

    for {key, item} <- [running: :tea, stored: :rum] do
      :ok = :barrel_p2p_test_node.await(fn -> Cart.add(key, :milk) == :ok end, 60_000)
      assert Cart.call(key, :items) == [item, :milk]
    end
  end

  test "both sides of a netsplit write a key, and lose nothing" do
    env = [
      idle_timeout_ms: 2000,
      keep_alive_ms: 500,
      probe_period_ms: 1000,
      suspect_timeout_ms: 1000
    ]

    {:ok, cluster} = Cluster.start(2, env: env)
    on_exit(fn -> Cluster.stop(cluster) end)
    [a, b] = nodes = Cluster.nodes(cluster)
    add = &Cluster.call(cluster, &1, Cart, :add, [:key, &2])
    for node <- nodes, do: Cluster.call(cluster, node, Cart, :start, [])
    :ok = add.(a, :before)

    :ok = Cluster.partition(cluster, [[a], [b]])

    runs_here = fn ->
      :barrel_p2p.members() == [node()] and Cart.call(:key, :items) == [:before]
    end

    for node <- nodes, do: :ok = Cluster.await(cluster, node, runs_here, 60_000)
    assert add.(a, :left) == :ok
    assert add.(b, :refused) == {:save_failed, :conflict}
    assert add.(b, :right) == :ok

    :ok = Cluster.kill_node(cluster, b)
    assert add.(a, :refused) == {:save_failed, :conflict}
    assert Cluster.call(cluster, a, Cart, :call, [:key, :items]) == [:before, :left, :right]
  end

  defp race, do: [max_concurrency: 6, timeout: :infinity]
end
