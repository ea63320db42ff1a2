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

    :ok = EctoStore.Migration.up(version: 2)
    keys = [42, -7, "ada", "é \"%", :"a b", {:shop, 42}, [1, 2], %{id: 7}]
    carts = EctoStore.for_entities(Repo, :carts)
    assert Enum.sort(list_all(&EctoStore.list_keys(carts, &1, 3))) == Enum.sort(keys)
    untimed = list_all(&EctoStore.list_without_time(carts, &1))
    assert Enum.sort(untimed) == Enum.sort(for key <- keys, do: {key, 0})

    for name <- [:carts, MyApp.Board], key <- keys do
      store = EctoStore.for_entities(Repo, name)
      assert {:ok, {^name, ^key}, version} = EctoStore.load(store, key)
      assert {:ok, next} = EctoStore.save(store, key, :updated, version)
      assert EctoStore.load(store, key) == {:ok, :updated, next}
    end

    others = "SELECT name FROM barrel_p2p_entities WHERE state <> $1"
    assert Repo.query(others, [:erlang.term_to_binary(:updated)]) == {:ok, %{rows: []}}
  end

  test "wakes are listed by their times, in pages", %{store: store} do
    {:ok, _} =
      Repo.query("""
      INSERT INTO barrel_p2p_entities (name, key, state, wake_at)
      SELECT ':carts', n::text, '', n % 7 FROM generate_series(1, 2500) AS n
      """)

    wakes = list_all(&EctoStore.list_wakes(store, 5, &1))
    assert Enum.sort(wakes) == for(key <- 1..2500, rem(key, 7) <= 5, do: {key, rem(key, 7)})
    assert wakes == Enum.sort_by(wakes, &elem(&1, 1))
    assert length(list_all(&EctoStore.list_without_time(store, &1))) == 2500
  end

  test "shared writes keep their times, and a write without one is found", %{store: store} do
    save_all = fn versions, times ->
      saves =
        for {key, version, time} <- Enum.zip([1..3, versions, times]) do
          fn -> EctoStore.save(store, key, :state, version, time) end
        end

      for {:ok, version} <- Task.await_many(share(store, saves), :infinity), do: version
    end

    inserted = save_all.([:undefined, :undefined, :undefined], [5, :never, 3])
    assert list_all(&EctoStore.list_wakes(store, 9, &1)) == [{3, 3}, {1, 5}]
    [_, _, version] = save_all.(inserted, [:never, 8, 10])
    assert list_all(&EctoStore.list_wakes(store, 9, &1)) == [{2, 8}]
    assert list_all(&EctoStore.list_without_time(store, &1)) == []
    {:ok, _} = EctoStore.save(store, 3, :of_older_node, version)
    assert list_all(&EctoStore.list_without_time(store, &1)) == [{3, 0}]
  end

  test "a time needs the second migration, whose rollback keeps the states", %{store: store} do
    {:ok, version} = EctoStore.save(store, :key, :state, :undefined, 1)
    :ok = EctoStore.Migration.down(version: 2)
    assert {:error, {:database, text}} = EctoStore.save(store, :key, :next, version, 2)
    assert text =~ "Migration.up(version: 2)"
    assert {:ok, _} = EctoStore.save(store, :key, :next, version)
    assert_raise ArgumentError, fn -> EctoStore.Migration.up(version: 3) end
  end

  test "a key wakes without a request, also from a row that was saved without a time" do
    store = EctoStore.for_entities(Repo, :games)
    turn = &%{turn_ends: System.os_time(:millisecond) + &1, observer: self()}
    [old, timed, later] = turns = Enum.map([500, 600, 3_600_000], turn)
    {:ok, _} = EctoStore.save(store, :old, old, :undefined)
    {:ok, _} = EctoStore.save(store, :later, later, :undefined)
    {:ok, _} = EctoStore.save(store, :timed, timed, :undefined, timed.turn_ends)
    start_supervised!(Game)

    for %{turn_ends: time} <- turns -- [later] do
      assert_receive {:turn_ended, ^time, at}
      assert at >= time
    end

    wakes = fn -> list_all(&EctoStore.list_wakes(store, later.turn_ends, &1)) end
    await(fn -> wakes.() == [{:later, later.turn_ends}] end)
    await(fn -> :barrel_p2p_entity.whereis(:games, :later) == :undefined end)
    assert :barrel_p2p_entity.wake(:games, :later) == :ok
    assert wakes.() == []
  end

  test "the longest name and key fit the index, and a large state its row" do
    text = &binary_part(Base.encode64(:rand.bytes(&1)), 0, &1)
    store = EctoStore.for_entities(Repo, text.(498))
    key = text.(1998)
    state = :rand.bytes(2_000_000)
    {:ok, version} = EctoStore.save(store, key, state, :undefined, 1)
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
    reads = for {key, _version} <- expected, do: fn -> EctoStore.read_version(store, key) end
    report_statements()
    assert Task.await_many(share(store, reads)) == for({_key, version} <- expected, do: version)
    assert count_statements() == 1
    assert {:error, {:unsupported_key, _}} = EctoStore.read_version(store, 1.5)
  end

  for {change, statements} <- [insert: [2, 3], update: [1], delete: [2, 3]] do
    test "#{change}: writes that wait together share a statement", %{store: store} do
      keys = [:a, "quote \" and \\", {1, [2, 3]}, "NULL"]
      writes = for key <- keys, do: prepare(unquote(change), store, key)
      report_statements()
      results = Task.await_many(share(store, writes))
      # One insert or deletion in 256 also looks for expired receipts.
      assert count_statements() in unquote(statements)
      Enum.zip_with(results, keys, &assert_saved(&1, store, &2))
      assert count_receipts() == 0
    end

    test "#{change}: a conflict fails only its key, also within a statement", %{store: store} do
      [stale, raced, other] = for key <- 1..3, do: prepare(unquote(change), store, key)
      first = stale.()
      [late, one, two, result] = Task.await_many(share(store, [stale, raced, raced, other]))
      assert late == {:error, :conflict}
      assert [winner] = [one, two] -- [{:error, :conflict}]
      Enum.zip_with([first, winner, result], 1..3, &assert_saved(&1, store, &2))
    end

    test "#{change}: a row that the database refuses fails only its key", %{store: store} do
      writes = for key <- 1..3, do: prepare(unquote(change), store, key)

      {:ok, _} =
        Repo.query("""
        CREATE OR REPLACE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS
        $$ BEGIN IF coalesce(NEW.key, OLD.key) = '2' THEN RAISE 'bad row'; END IF; RETURN NULL; END $$
        """)

      {:ok, _} =
        Repo.query("""
        CREATE TRIGGER refuse AFTER #{unquote(change)} ON barrel_p2p_entities
        FOR EACH ROW EXECUTE FUNCTION refuse()
        """)

      assert [one, {:error, {:database, message}}, three] = Task.await_many(share(store, writes))
      assert message =~ "bad row"
      Enum.zip_with([one, three], [1, 3], &assert_saved(&1, store, &2))
    end

    test "#{change}: a locked row delays only its key", %{store: store} do
      writes = for key <- [:key, 1, 2], do: prepare(unquote(change), store, key)
      later = prepare(unquote(change), store, 3)

      locked =
        Repo.while_uncommitted(lock_key(unquote(change)), fn ->
          [locked | others] = share(store, writes)
          results = Task.await_many(others, :infinity) ++ [later.()]
          Enum.zip_with(results, 1..3, &assert_saved(&1, store, &2))
          assert Task.yield(locked, 0) == nil
          locked
        end)

      assert_saved(Task.await(locked, :infinity), store, :key)
    end

    for fault <- [:statement, :reply] do
      test "#{change}: a shared statement with a lost #{fault} takes effect once", %{store: store} do
        writes = for key <- 1..3, do: prepare(unquote(change), store, key)
        lose(unquote(fault))
        Enum.zip_with(Task.await_many(share(store, writes)), 1..3, &assert_saved(&1, store, &2))
      end
    end

    test "#{change}: a shared statement that arrives late does nothing", %{store: store} do
      writes = for key <- 1..3, do: prepare(unquote(change), store, key)
      lose(:statement)
      Enum.zip_with(Task.await_many(share(store, writes)), 1..3, &assert_saved(&1, store, &2))
      {:ok, _} = Repo.query(@remove)
      assert_received {:lost, send}
      send.()
      for key <- 1..3, do: assert(EctoStore.load(store, key) == :not_found)
    end

    test "#{change}: a lost reply to a shared statement is no conflict", %{store: store} do
      writes = for key <- 1..3, do: prepare(unquote(change), store, key)
      lose(:reply, fn -> {:ok, _} = Repo.query(@overwrite <> " AND key = '2'") end)
      outcomes = Enum.map(Task.await_many(share(store, writes)), &outcome/1)
      assert outcomes == [:ok, unquote(if change == :update, do: :unknown, else: :ok), :ok]
    end

    test "#{change}: two nodes write the same keys in opposite orders", %{dir: dir, store: store} do
      # The lanes of this store are apart from those of the other.
      other = %{store | batcher: OtherNode}
      keys = Enum.to_list(1..6)
      expected = for key <- keys, do: prepare_version(unquote(change), store, key)
      writes = &Enum.zip_with(keys, expected, fn key, v -> write(unquote(change), &1, key, v) end)

      # Each statement is slow enough to hold some keys while the other one takes its own.
      {:ok, _} =
        Repo.query("""
        CREATE OR REPLACE FUNCTION delay() RETURNS trigger LANGUAGE plpgsql AS
        $$ BEGIN PERFORM pg_sleep(0.01); RETURN coalesce(NEW, OLD); END $$
        """)

      {:ok, _} =
        Repo.query("""
        CREATE TRIGGER delay BEFORE #{unquote(change)} ON barrel_p2p_entities
        FOR EACH ROW EXECUTE FUNCTION delay()
        """)

      hold_statements()
      left = share(store, writes.(store))
      right = Enum.reverse(share(other, Enum.reverse(writes.(other))))
      senders = [next_statement(), next_statement()]
      Application.delete_env(:shop, :network)
      for sender <- senders, do: send(sender, :continue)

      for {key, one, two} <- Enum.zip([keys, left, right]) do
        assert [winner] = Task.await_many([one, two], :infinity) -- [{:error, :conflict}]
        assert_saved(winner, store, key)
      end

      refute File.read!("#{dir}/log") =~ "deadlock"
    end
  end

  test "a batch is limited, and a large state has its own statement", %{store: store} do
    state = :rand.bytes(30_000)
    versions = for key <- 1..12, do: {key, prepare_version(:update, store, key)}

    writes =
      for {key, version} <- versions, do: fn -> EctoStore.save(store, key, state, version) end

    report_statements()
    [{:ok, version} | _] = results = Task.await_many(share(store, writes), :infinity)
    assert Enum.uniq(Enum.map(results, &outcome/1)) == [:ok]
    assert count_statements() == 2

    :sys.suspend(store.batcher)
    result = EctoStore.save(store, 1, state <> state, version)
    :sys.resume(store.batcher)
    assert {:ok, _} = result
  end

  test "a statement that hangs does not stop the writes of other keys", %{store: store} do
    [other | hung] = for key <- 0..5, do: prepare(:update, store, key)
    hold_statements()
    tasks = share(store, hung)
    sender = next_statement()
    Application.delete_env(:shop, :network)
    assert_saved(other.(), store, 0)
    send(sender, :continue)
    Enum.zip_with(Task.await_many(tasks), 1..5, &assert_saved(&1, store, &2))
  end

  test "a few callers send their own statements", %{store: store} do
    writes = for key <- 1..4, do: prepare(:update, store, key)
    await(fn -> :sys.get_state(store.batcher) == %{} end)
    hold_statements()
    tasks = Enum.map(writes, &Task.async/1)
    senders = for _ <- tasks, do: next_statement()
    assert Enum.sort(senders) == Enum.sort(for task <- tasks, do: task.pid)
    Application.delete_env(:shop, :network)
    for sender <- senders, do: send(sender, :continue)
    Enum.zip_with(Task.await_many(tasks), 1..4, &assert_saved(&1, store, &2))
  end

  test "the write of a process that was killed while it waited is not sent", %{store: store} do
    [killed | others] = for key <- 1..3, do: prepare(:update, store, key)
    kill = fn [first | _] -> Task.shutdown(first, :brutal_kill) end
    [_killed | tasks] = share(store, [killed | others], kill)
    Enum.zip_with(Task.await_many(tasks), 2..3, &assert_saved(&1, store, &2))
    assert {:ok, :old, _} = EctoStore.load(store, 1)
  end

  test "a write whose sender is killed fails, and its repetition is the same", %{store: store} do
    writes = for key <- 1..2, do: prepare(:update, store, key)

    set_network(fn send ->
      Application.delete_env(:shop, :network)
      send.()
      Process.exit(self(), :kill)
    end)

    tasks = share(store, for(write <- writes, do: fn -> {write.(), write.()} end))

    for {{failure, result}, key} <- Enum.zip(Task.await_many(tasks), 1..2) do
      assert {:error, {:database, _}} = failure
      assert_saved(result, store, key)
    end
  end

  test "in the sandbox, each process sends its own statement" do
    Application.put_env(:shop, Repo, pool: Ecto.Adapters.SQL.Sandbox)
    store = EctoStore.for_entities(Repo, :carts)
    hold_statements()
    reads = for key <- 1..4, do: read_async(store, key)
    writes = for key <- 5..8, do: Task.async(write(:insert, store, key, :undefined))
    senders = for _ <- reads ++ writes, do: next_statement()
    assert Enum.sort(senders) == Enum.sort(for task <- reads ++ writes, do: task.pid)
    Application.delete_env(:shop, :network)
    for sender <- senders, do: send(sender, :continue)
    assert Enum.uniq(Task.await_many(reads)) == [{:ok, :undefined}]
    Enum.zip_with(Task.await_many(writes), 5..8, &assert_saved(&1, store, &2))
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
  defp prepare(change, store, key) do
    write(change, store, key, prepare_version(change, store, key))
  end

  defp prepare_version(:insert, _store, _key), do: :undefined

  defp prepare_version(_change, store, key) do
    {:ok, version} = EctoStore.save(store, key, :old, :undefined)
    version
  end

  defp write(:delete, store, key, version), do: fn -> EctoStore.delete(store, key, version) end

  defp write(_change, store, key, version),
    do: fn -> EctoStore.save(store, key, :new, version) end

  defp lock_key(:insert), do: @create
  defp lock_key(_change), do: @overwrite <> " AND key = ':key'"

  # Returns a task for each request. They find their lane busy, and so form one batch.
  defp share(store, requests, meanwhile \\ fn _tasks -> :ok end) do
    batcher = EctoStore.Limiter.find_or_start(EctoStore.Batcher, store.batcher, %{})
    await(fn -> :sys.get_state(batcher) == %{} end)
    :sys.suspend(batcher)

    tasks =
      for {request, count} <- Enum.with_index(requests, 1) do
        task = Task.async(request)
        await(fn -> length(list_requests(batcher)) == count end)
        task
      end

    meanwhile.(tasks)
    [lane | _] = list_requests(batcher)
    take_lane(batcher, lane)
    :sys.resume(batcher)
    tasks
  end

  defp list_requests(batcher) do
    {:messages, messages} = Process.info(batcher, :messages)
    for {:"$gen_call", _from, {lane, _request, _bytes}} <- messages, do: lane
  end

  # Lets the batcher handle four requests before those in its mailbox. They end after those.
  defp take_lane(batcher, lane) do
    add_request = fn _number, lanes ->
      {:noreply, taken} = EctoStore.Batcher.handle_call({lane, nil, 0}, {self(), :tag}, lanes)
      receive do: ({:tag, {:alone, ended}} -> send(self(), ended))
      taken
    end

    :sys.replace_state(batcher, &Enum.reduce(1..4, &1, add_request))
  end

  defp list_all(read_page, cursor \\ :first) do
    case read_page.(cursor) do
      {:ok, items, :done} -> items
      {:ok, items, next} -> items ++ list_all(read_page, next)
    end
  end

  defp await(condition), do: :ok = :barrel_p2p_test_node.await(condition, 30_000)

  defp report_statements do
    test = self()

    set_network(fn send ->
      send(test, :sent)
      send.()
    end)
  end

  defp count_statements do
    receive do
      :sent -> 1 + count_statements()
    after
      0 -> 0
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
    test = self()

    set_network(fn send ->
      Application.delete_env(:shop, :network)

      case part do
        :statement -> send(test, {:lost, send})
        :reply -> {:ok, %{rows: [_ | _]}} = send.()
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

  defp race, do: [max_concurrency: 6, timeout: :infinity]
end
