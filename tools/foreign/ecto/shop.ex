# SPDX-License-Identifier: Apache-2.0
defmodule Shop.Repo do
  use Ecto.Repo, otp_app: :shop, adapter: Ecto.Adapters.Postgres
end

defmodule Shop.AddEntities do
  use Ecto.Migration

  def up, do: BarrelP2P.EctoStore.Migration.up()
  def down, do: BarrelP2P.EctoStore.Migration.down()
end

defmodule Shop.Cart do
  @moduledoc "Each reply has the items from before the request."
  use BarrelP2P.Entity, name: :carts, store: {BarrelP2P.EctoStore, Shop.Repo}, partitions: 8

  @doc "Returns `{:ok, items}` or `{:error, reason}`."
  def attempt(key, request) do
    {:ok, :barrel_p2p_entity.call(:carts, key, request, 10_000)}
  catch
    :exit, {reason, _call} -> {:error, reason}
  end

  @impl true
  def init(key, :new), do: {:ok, {key, []}}
  def init(_key, {:saved, cart}), do: {:ok, cart}

  @impl true
  def handle_call(:items, _from, {_key, items} = cart), do: {:reply, items, cart}
  def handle_call({:add, item}, _from, {key, items}), do: {:reply, items, {key, [item | items]}}

  def handle_call({:remove, item}, _from, {key, items}),
    do: {:reply, items, {key, items -- [item]}}

  def handle_call(:check_out, _from, {key, items} = cart) do
    :ok = delete(key)
    {:reply, items, cart}
  end
end

defmodule Shop do
  @moduledoc "An application whose database is on loopback."

  def start_repo(options \\ []) do
    defaults = [hostname: "127.0.0.1", username: "shop", database: "postgres", log: false]
    Application.put_env(:shop, Shop.Repo, Keyword.merge(defaults, options))
    {:ok, _} = Application.ensure_all_started(:ecto_sql)
    {:ok, _} = Application.ensure_all_started(:postgrex)
    {:ok, _} = Supervisor.start_child(:kernel_safe_sup, Shop.Repo)
    :ok
  end

  def stop_repo do
    :ok = Supervisor.terminate_child(:kernel_safe_sup, Shop.Repo)
    :ok = Supervisor.delete_child(:kernel_safe_sup, Shop.Repo)
  end

  def start_carts do
    {:ok, _} = Application.ensure_all_started(:barrel_p2p)
    {:ok, _} = Supervisor.start_child(:kernel_safe_sup, Shop.Cart.child_spec([]))
    :ok
  end

  def migrate(direction, options \\ []) do
    options = [all: true, log: false] ++ options
    Ecto.Migrator.run(Shop.Repo, [{1, Shop.AddEntities}], direction, options)
  end
end
