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

  The table has two versions. `up/1` reaches the latest from any state. If your table has the first,
  add another migration, which a node of the previous release tolerates:

      def up, do: BarrelP2P.EctoStore.Migration.up(version: 2)
      def down, do: BarrelP2P.EctoStore.Migration.down(version: 2)

  Version 2 adds two columns and an index, for entities with `wake_at`. Saves wait while PostgreSQL
  reads the table for that index.
  """

  @compile {:no_warn_undefined, Ecto.Migration}

  alias BarrelP2P.EctoStore.Table

  @type option :: {:prefix, String.t() | nil} | {:version, 1..2}

  @latest 2

  @doc "Brings the table `barrel_p2p_entities` to `:version`, by default the latest."
  @spec up([option()]) :: :ok
  def up(options \\ []) do
    {table, version} = parse(options, @latest)
    Enum.each(1..version, &add(&1, table))
  end

  @doc "Undoes `:version` and all later ones. By default that drops the table, with all states."
  @spec down([option()]) :: :ok
  def down(options \\ []) do
    {table, version} = parse(options, 1)
    remove(version, table)
  end

  defp add(1, table) do
    # Each write gets a random version. A counter in the row would begin again after a delete, and a
    # sequence after the restore of a backup, so that an old entity could overwrite a newer row.
    # The order of the collation "C" does not change with the C library of the server.
    Ecto.Migration.execute("""
    CREATE TABLE IF NOT EXISTS #{table} (
      name    text COLLATE "C" NOT NULL,
      key     text COLLATE "C" NOT NULL,
      version uuid NOT NULL DEFAULT gen_random_uuid(),
      state   bytea NOT NULL,
      PRIMARY KEY (name, key)
    )
    """)
  end

  # `wake_version` is the version for which `wake_at` holds. A node without `wake_at` sets neither.
  defp add(2, table) do
    Ecto.Migration.execute("""
    ALTER TABLE #{table}
    ADD COLUMN IF NOT EXISTS wake_at bigint, ADD COLUMN IF NOT EXISTS wake_version uuid
    """)

    Ecto.Migration.execute("""
    CREATE INDEX IF NOT EXISTS barrel_p2p_entities_wakes ON #{table} (name, wake_at, key)
    WHERE wake_at IS NOT NULL
    """)
  end

  defp remove(1, table), do: Ecto.Migration.execute("DROP TABLE IF EXISTS #{table}")

  defp remove(2, table) do
    Ecto.Migration.execute("""
    ALTER TABLE IF EXISTS #{table} DROP COLUMN IF EXISTS wake_at, DROP COLUMN IF EXISTS wake_version
    """)
  end

  defp parse(options, default) do
    options = Keyword.validate!(options, prefix: Ecto.Migration.prefix(), version: default)

    if options[:version] not in 1..@latest do
      raise ArgumentError,
            "expected a version of 1 to #{@latest}, got: #{inspect(options[:version])}"
    end

    {Table.sql_name(options[:prefix]), options[:version]}
  end
end
