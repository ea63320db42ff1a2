# SPDX-License-Identifier: Apache-2.0
ExUnit.start(timeout: 300_000)

defmodule IsolationTest do
  use ExUnit.Case
  alias BarrelP2P.EctoStore
  alias Ecto.Adapters.SQL.Sandbox

  setup do
    :ok = Shop.start_repo()
    Shop.migrate(:up)
    on_exit(&Shop.stop_repo/0)
  end

  test "the rollback of a prefix drops only its table" do
    Shop.Repo.query!("CREATE SCHEMA tenant")
    assert Shop.migrate(:up, prefix: "tenant") == [1]
    public = EctoStore.for_entities(Shop.Repo, :prefixed)
    tenant = EctoStore.for_entities([repo: Shop.Repo, prefix: "tenant"], :prefixed)
    {:ok, of_public} = EctoStore.save(public, :key, :public, :undefined)
    {:ok, of_tenant} = EctoStore.save(tenant, :key, :tenant, :undefined)
    assert EctoStore.read_version(tenant, :key) == {:ok, of_tenant}

    assert Shop.migrate(:down, prefix: "tenant") == [1]
    assert {:error, {:database, ~s(the table "tenant") <> _}} = EctoStore.load(tenant, :key)
    assert EctoStore.load(public, :key) == {:ok, :public, of_public}
  end

  test "each owner of the sandbox reads and writes its own rows through one store" do
    :ok = Shop.stop_repo()
    :ok = Shop.start_repo(pool: Sandbox)
    :ok = Sandbox.mode(Shop.Repo, :manual)
    store = EctoStore.for_entities(Shop.Repo, :sandboxed)

    own = fn key ->
      :ok = Sandbox.checkout(Shop.Repo)
      {:ok, version} = EctoStore.save(store, key, :state, :undefined)

      for _ <- 1..50 do
        assert EctoStore.read_version(store, key) == {:ok, version}
        assert EctoStore.read_version(store, key + 1) == {:ok, :undefined}
      end

      version =
        Enum.reduce(1..50, version, fn count, expected ->
          assert {:ok, next} = EctoStore.save(store, key, count, expected)
          next
        end)

      assert EctoStore.save(store, key, :state, :undefined) == {:error, :conflict}
      assert EctoStore.delete(store, key, version) == :ok
    end

    Task.await_many(for(key <- 1..6, do: Task.async(fn -> own.(key) end)), :infinity)
  end
end
