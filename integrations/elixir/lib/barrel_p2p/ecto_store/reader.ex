# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.EctoStore.Reader do
  @moduledoc false
  # Reads rows. Keys of one kind that wait for their versions together share one statement.

  alias BarrelP2P.EctoStore.{Batcher, Table}

  @behaviour Batcher

  @doc "Returns the encoded state of a key, and its version."
  @spec load(Table.t(), String.t()) :: {:ok, binary(), binary()} | :not_found | Table.error()
  def load(table, key) do
    statement = "SELECT state, version FROM #{table.sql_name} WHERE name = $1 AND key = $2"

    case Table.in_turn(table, fn -> Table.query(table, {statement, [table.entities, key]}) end) do
      {:ok, [[state, version]]} -> {:ok, state, version}
      {:ok, []} -> :not_found
      {:error, reason} -> {:error, reason}
    end
  end

  @doc "Returns the version that a key has at some time during this call."
  @spec read_version(Table.t(), String.t()) :: {:ok, binary() | :undefined} | Table.error()
  def read_version(table, key) do
    with :unanswered <- Batcher.run(table, {__MODULE__, :versions}, key, byte_size(key)) do
      {:error, {:database, "the process that sends the statement has exited"}}
    end
  end

  @impl true
  def send_batch(table, :versions, keys) do
    # With the name as a constant, old statistics could make PostgreSQL scan all rows that have it.
    statement = """
    SELECT key, version FROM #{table.sql_name} WHERE name = (SELECT $1::text) AND key = ANY($2)
    """

    case Table.query(table, {statement, [table.entities, keys]}) do
      {:ok, rows} ->
        versions = Map.new(rows, &List.to_tuple/1)
        for key <- keys, do: {:ok, Map.get(versions, key, :undefined)}

      {:error, reason} ->
        for _key <- keys, do: {:error, reason}
    end
  end
end
