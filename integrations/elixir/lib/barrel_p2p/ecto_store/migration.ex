# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.EctoStore.Migration do
  @moduledoc """
  Creates the table of `BarrelP2P.EctoStore`, in PostgreSQL 13 or newer.

      defmodule MyApp.Repo.Migrations.AddEntities do
        use Ecto.Migration

        def up, do: BarrelP2P.EctoStore.Migration.up()
        def down, do: BarrelP2P.EctoStore.Migration.down()
      end

  The option `:prefix` names the schema of the table, which must exist. Its default is the prefix
  with which the migration runs, as in `mix ecto.migrate --prefix shop`.
  """

  @compile {:no_warn_undefined, Ecto.Migration}

  alias BarrelP2P.EctoStore.Table

  @doc "Creates the table `barrel_p2p_entities`, unless it exists."
  @spec up(prefix: String.t() | nil) :: :ok
  def up(options \\ []) do
    # Each write gets a random version. A counter in the row would begin again after a delete, and a
    # sequence after the restore of a backup, so that an old entity could overwrite a newer row.
    # The order of the collation "C" does not change with the C library of the server.
    Ecto.Migration.execute("""
    CREATE TABLE IF NOT EXISTS #{table(options)} (
      name    text COLLATE "C" NOT NULL,
      key     text COLLATE "C" NOT NULL,
      version uuid NOT NULL DEFAULT gen_random_uuid(),
      state   bytea NOT NULL,
      PRIMARY KEY (name, key)
    )
    """)
  end

  @doc "Drops the table, with the states of all entities."
  @spec down(prefix: String.t() | nil) :: :ok
  def down(options \\ []), do: Ecto.Migration.execute("DROP TABLE IF EXISTS #{table(options)}")

  defp table(options) do
    options = Keyword.validate!(options, prefix: Ecto.Migration.prefix())
    Table.sql_name(options[:prefix])
  end
end
