# SPDX-License-Identifier: Apache-2.0
defmodule Bench.Repo do
  @moduledoc "The database on loopback, at `PGPORT`, with the default pool of 10."
  use Ecto.Repo, otp_app: :bench, adapter: Ecto.Adapters.Postgres

  @impl true
  def init(_context, options) do
    server = [hostname: "127.0.0.1", port: String.to_integer(System.fetch_env!("PGPORT"))]
    # On a slow machine, the pool would drop requests of the peers' 48 callers.
    pool = [queue_target: 5000]
    {:ok, server ++ pool ++ [username: "bench", database: "postgres", log: false] ++ options}
  end

  @spec migrate(pos_integer(), module()) :: :ok
  def migrate(version, migration) do
    _ = Ecto.Migrator.up(__MODULE__, version, migration, log: false)
    :ok
  end
end

defmodule Bench.Tables do
  @moduledoc false
  use Ecto.Migration

  def up do
    BarrelP2P.EctoStore.Migration.up()

    create table(:rows) do
      add(:state, :binary)
    end
  end
end

defmodule Bench.Row do
  @moduledoc "A state as an application stores it without entities. The writes return its count."
  use Ecto.Schema

  schema "rows" do
    field(:state, :binary)
  end

  @spec insert(integer(), binary()) :: 0
  def insert(key, filler) do
    row = %__MODULE__{id: key, state: :erlang.term_to_binary({0, filler})}
    Bench.Repo.insert!(row, on_conflict: :replace_all, conflict_target: :id)
    0
  end

  @spec update(integer(), pos_integer(), binary()) :: pos_integer()
  def update(key, count, filler) do
    %__MODULE__{id: key}
    |> Ecto.Changeset.change(state: :erlang.term_to_binary({count, filler}))
    |> Bench.Repo.update!()

    count
  end
end
