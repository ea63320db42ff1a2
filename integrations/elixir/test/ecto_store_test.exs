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
    on_exit(fn -> for key <- [:network, Repo], do: Application.delete_env(:shop, key) end)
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

  for {change, receipts} <- [insert: 1, update: 0, delete: 1] do
    test "#{change}: a lost statement or reply takes effect once", %{store: store} do
      for fault <- [:statement, :reply] do
        write = prepare(unquote(change), store, fault)
        lose(fault)
        assert_saved(write.(), store, fault)
      end

      # Only the lost statement may still arrive.
      assert count_receipts() == unquote(receipts)
    end

    test "#{change}: a write that is repeated after an outage is the same", %{store: store} do
      write = prepare(unquote(change), store, :key)
      lose(:reply, fn -> set_network(fn _send -> broken() end) end)
      assert {:error, {:database, _}} = write.()
      Application.delete_env(:shop, :network)
      assert_saved(write.(), store, :key)
    end

    test "#{change}: a statement that arrives late does nothing", %{store: store} do
      write = prepare(unquote(change), store, :key)
      lose(:statement)
      assert_saved(write.(), store, :key)
      {:ok, _} = Repo.query("DELETE FROM barrel_p2p_entities WHERE name = ':carts'")
      assert_received {:lost, send}
      send.()
      assert EctoStore.load(store, :key) == :not_found
    end
  end

  # The other writer leaves no receipt, and lets the database choose its versions.
  @overwrite "UPDATE barrel_p2p_entities SET version = DEFAULT WHERE name = ':carts'"
  @remove "DELETE FROM barrel_p2p_entities WHERE name = ':carts'"
  @create "INSERT INTO barrel_p2p_entities (name, key, state) VALUES (':carts', ':key', '')"

  for {change, fault, other, expected} <- [
        {:insert, :reply, @overwrite, :ok},
        {:insert, :reply, @remove, :ok},
        {:insert, :statement, @create, :unknown},
        {:update, :reply, @overwrite, :unknown},
        {:update, :reply, @remove, :unknown},
        {:update, :statement, @overwrite, :unknown},
        {:delete, :reply, @create, :ok},
        {:delete, :statement, @overwrite, :unknown},
        {:delete, :statement, @remove, :unknown}
      ] do
    test "#{change}: a lost #{fault} and then #{hd(String.split(other))} give #{expected}",
         %{store: store} do
      write = prepare(unquote(change), store, :key)
      rows = fn -> Repo.query("SELECT version FROM barrel_p2p_entities WHERE name = ':carts'") end

      lose(unquote(fault), fn ->
        {:ok, _} = Repo.query(unquote(other))
        send(self(), {:rows, rows.()})
      end)

      assert outcome(write.()) == unquote(expected)
      assert_received {:rows, of_other_writer}
      assert rows.() == of_other_writer
    end
  end

  test "a cast that another writer overtakes runs again on the current state", %{store: store} do
    start_supervised!(Cart)
    test = self()

    for {key, finish, expected} <- [
          {:saving, fn -> :ok end, [:milk, :rum, :tea]},
          {:deleting, fn -> Cart.delete(:deleting) end, []}
        ] do
      :ok = Cart.add(key, :milk)

      :ok =
        Cart.cast(key, fn items ->
          send(test, {:running, self(), items})
          receive do: (:continue -> finish.())
          items ++ [:tea]
        end)

      assert_receive {:running, first, [:milk]}
      {:ok, version} = EctoStore.read_version(store, key)
      {:ok, _} = EctoStore.save(store, key, [:milk, :rum], version)
      send(first, :continue)
      assert_receive {:running, second, [:milk, :rum]}
      send(second, :continue)
      assert Cart.attempt(key, :items) == expected
    end
  end

  test "a receipt that its writer has left expires after a day", %{store: store} do
    for hours <- [23, 25] do
      time = "int8send(extract(epoch FROM now())::bigint - #{hours} * 3600)"
      values = "VALUES ('receipt', '#{hours}', #{time})"
      {:ok, _} = Repo.query("INSERT INTO barrel_p2p_entities (name, key, state) #{values}")
    end

    lose(:statement)
    {:ok, _} = EctoStore.save(store, :key, :state, :undefined)
    left = Repo.query("SELECT key FROM barrel_p2p_entities WHERE key IN ('23', '25')")
    assert left == {:ok, %{rows: [["23"]]}}
  end

  test "reads that wait together share a statement, and get their own versions", %{store: store} do
    keys = [:a, "quote \" and \\", {1, [2, 3]}]
    saved = for key <- keys, do: {key, EctoStore.save(store, key, :state, :undefined)}
    expected = [{:absent, {:ok, :undefined}} | saved ++ saved]
    hold_statements()
    early = for _ <- 1..2, do: read_async(store, :a)
    held = for _ <- early, do: next_statement()
    reads = for {key, _version} <- expected, do: read_async(store, key)
    assert {:error, {:unsupported_key, _}} = EctoStore.read_version(store, 1.5)
    for read <- reads, do: await_waiting(read)

    send(hd(held), :continue)
    send(next_statement(), :continue)
    assert Task.await_many(reads) == for({_key, version} <- expected, do: version)
    send(List.last(held), :continue)
    Task.await_many(early)
    refute_received {:statement, _}
  end

  test "in the sandbox, each process sends its own statement" do
    Application.put_env(:shop, Repo, pool: Ecto.Adapters.SQL.Sandbox)
    store = EctoStore.for_entities(Repo, :carts)
    hold_statements()
    reads = for key <- 1..4, do: read_async(store, key)
    senders = for _ <- reads, do: next_statement()
    assert Enum.sort(senders) == Enum.sort(for read <- reads, do: read.pid)
    for sender <- senders, do: send(sender, :continue)
    assert Enum.uniq(Task.await_many(reads)) == [{:ok, :undefined}]
  end

  test "a start that gets no connection names that cause", %{store: store} do
    start_supervised!(Cart)
    hold_statements()
    loads = for key <- 1..10, do: Task.async(fn -> EctoStore.load(store, key) end)
    held = for _ <- loads, do: next_statement()
    reason = catch_exit(:barrel_p2p_entity.call(:carts, :key, :items, 30_000))

    assert {{:start_failed, {:load_failed, {:database, "no connection was free" <> _}}}, _} =
             reason

    for sender <- held, do: send(sender, :continue)
    Task.await_many(loads)
  end

  test "a migration and a store touch only the table of their prefix", %{store: store} do
    prefix = ~s(Tenant "1"; --)
    {:ok, _} = Repo.query(~s(CREATE SCHEMA "Tenant ""1""; --"))
    tenant = EctoStore.for_entities([repo: Repo, prefix: prefix], :carts)
    {:ok, public} = EctoStore.save(store, :key, :public, :undefined)

    for {of_migrator, options} <- [{prefix, []}, {nil, [prefix: prefix]}] do
      Process.put(:prefix, of_migrator)
      :ok = EctoStore.Migration.up(options)
      {:ok, first} = EctoStore.save(tenant, :key, :first, :undefined)
      {:ok, second} = EctoStore.save(tenant, :key, :second, first)
      assert EctoStore.read_version(tenant, :key) == {:ok, second}
      assert EctoStore.delete(tenant, :key, second) == :ok
      for _ <- 1..2, do: :ok = EctoStore.Migration.down(options)
      assert {:error, {:database, "the table \"Tenant" <> _}} = EctoStore.load(tenant, :key)
      assert EctoStore.load(store, :key) == {:ok, :public, public}
    end
  end

  defmodule OtherRepo do
    def __adapter__, do: Ecto.Adapters.MyXQL
  end

  test "a wrong argument is refused with its cause" do
    for {argument, cause} <- [
          {OtherRepo, ~r/needs PostgreSQL.*MyXQL/},
          {Cart, ~r/module of a Repo/},
          {[prefix: "shop"], ~r/module of a Repo/},
          {[repo: Repo, prefx: "shop"], ~r/prefx/},
          {[repo: Repo, prefix: ""], ~r/name of a schema/},
          {[repo: Repo, prefix: String.duplicate("x", 64)], ~r/63 bytes/}
        ] do
      assert_raise ArgumentError, cause, fn -> EctoStore.for_entities(argument, :carts) end
    end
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
    for key <- [:running, :read], do: :ok = Cart.add(key, :tea)
    Postgres.kill(dir)
    assert {:save_failed, {:database, _}} = Cart.attempt(:read, :items)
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
    attempt = &Cluster.call(cluster, &1, Cart, :attempt, [:key, &2])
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
    assert attempt.(a, {:remove, :right}) == {:save_failed, :conflict}
    assert attempt.(a, {:remove, :right}) == :ok
    assert attempt.(b, :items) == {:save_failed, :conflict}
    assert add.(b, :right) == :ok

    :ok = Cluster.kill_node(cluster, b)
    assert add.(a, :refused) == {:save_failed, :conflict}
    assert Cluster.call(cluster, a, Cart, :call, [:key, :items]) == [:before, :left, :right]
  end

  # Returns a function that makes the change.
  defp prepare(:insert, store, key), do: fn -> EctoStore.save(store, key, :new, :undefined) end

  defp prepare(change, store, key) do
    {:ok, version} = EctoStore.save(store, key, :old, :undefined)

    case change do
      :update -> fn -> EctoStore.save(store, key, :new, version) end
      :delete -> fn -> EctoStore.delete(store, key, version) end
    end
  end

  defp assert_saved(:ok, store, key), do: assert(EctoStore.load(store, key) == :not_found)

  defp assert_saved(result, store, key) do
    assert {:ok, version} = result
    assert EctoStore.load(store, key) == {:ok, :new, version}
  end

  defp outcome({:error, reason}), do: reason
  defp outcome(_saved), do: :ok

  defp count_receipts do
    {:ok, %{rows: rows}} =
      Repo.query("SELECT key FROM barrel_p2p_entities WHERE name = 'receipt'")

    length(rows)
  end

  defp set_network(network), do: Application.put_env(:shop, :network, network)

  # Breaks the connection of the next statement. `meanwhile` runs before the store notices that.
  defp lose(part, meanwhile \\ fn -> :ok end) do
    set_network(fn send ->
      Application.delete_env(:shop, :network)

      case part do
        :statement -> send(self(), {:lost, send})
        :reply -> {:ok, %{rows: [_]}} = send.()
      end

      meanwhile.()
      broken()
    end)
  end

  defp broken, do: {:error, %Repo.Error{message: "tcp recv: closed"}}

  defp hold_statements do
    test = self()

    set_network(fn send ->
      send(test, {:statement, self()})
      receive do: (:continue -> send.())
    end)
  end

  defp next_statement do
    assert_receive {:statement, sender}
    sender
  end

  defp read_async(store, key), do: Task.async(fn -> EctoStore.read_version(store, key) end)

  defp await_waiting(task) do
    in_call = [current_function: {:gen, :do_call, 4}, status: :waiting]

    :ok =
      :barrel_p2p_test_node.await(
        fn -> Process.info(task.pid, Keyword.keys(in_call)) == in_call end,
        30_000
      )
  end

  defp race, do: [max_concurrency: 6, timeout: :infinity]
end
