# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.EctoStore.Migration do
  @moduledoc """
  Creates the table of `BarrelP2P.EctoStore`, in PostgreSQL 13 or newer.

      defmodule MyApp.Repo.Migrations.AddEntities do
        use Ecto.Migration

        def up, do: BarrelP2P.EctoStore.Migration.up()
        def down, do: BarrelP2P.EctoStore.Migration.down()
      end
  """

  @compile {:no_warn_undefined, Ecto.Migration}

  # Each write gets a random version. A counter in the row would begin again after a delete, and a
  # sequence after the restore of a backup, so that an old entity could overwrite a newer row.
  # The order of the collation "C" does not change with the C library of the server.
  @create """
  CREATE TABLE IF NOT EXISTS barrel_p2p_entities (
    name    text COLLATE "C" NOT NULL,
    key     text COLLATE "C" NOT NULL,
    version uuid NOT NULL DEFAULT gen_random_uuid(),
    state   bytea NOT NULL,
    PRIMARY KEY (name, key)
  )
  """

  @doc "Creates the table `barrel_p2p_entities`, unless it exists."
  @spec up() :: :ok
  def up, do: Ecto.Migration.execute(@create)

  @doc "Drops the table, with the states of all entities."
  @spec down() :: :ok
  def down, do: Ecto.Migration.execute("DROP TABLE IF EXISTS barrel_p2p_entities")
end
