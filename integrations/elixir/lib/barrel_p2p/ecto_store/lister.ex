# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.EctoStore.Lister do
  @moduledoc false
  # Reads pages of keys. Each continues behind the last row of the one before (keyset pagination).

  alias BarrelP2P.EctoStore.{Key, Table}

  @type page(item) :: {:ok, [item], cursor :: term()} | Table.error()
  @type wake :: {key :: term(), time :: non_neg_integer()}

  @wakes_per_page 1000
  @rows_per_page 2000

  @doc "Returns keys in the order of their texts."
  @spec list_keys(Table.t(), :first | String.t(), pos_integer()) :: page(term())
  def list_keys(table, :first, limit), do: list_keys(table, "", limit)

  def list_keys(table, last, limit) do
    select = """
    SELECT key FROM #{table.sql_name} WHERE name = $1 AND key > $2 ORDER BY key LIMIT $3
    """

    with {:ok, rows} <- query(table, select, [last, limit]) do
      next = if length(rows) < limit, do: :done, else: hd(List.last(rows))
      {:ok, for([key] <- rows, do: Key.decode(key)), next}
    end
  end

  @doc "Returns the keys with a time up to `until`, the earliest first. Reads only the index."
  @spec list_wakes(Table.t(), non_neg_integer(), :first | list()) :: page(wake())
  def list_wakes(table, until, :first), do: list_wakes(table, until, [0, ""])

  def list_wakes(table, until, [time, key]) do
    select = """
    SELECT wake_at, key FROM #{table.sql_name}
    WHERE name = $1 AND wake_at <= $2 AND (wake_at, key) > ($3, $4)
    ORDER BY wake_at, key LIMIT #{@wakes_per_page}
    """

    with {:ok, rows} <- query(table, select, [until, time, key]) do
      next = if length(rows) < @wakes_per_page, do: :done, else: List.last(rows)
      {:ok, for([time, key] <- rows, do: {Key.decode(key), time}), next}
    end
  end

  @doc """
  Returns the keys whose last write had no time, because its node lacked `wake_at`.

  An index of these rows would slow the saves of all other entities. So each statement passes over
  a part of the rows, and also returns the last key of that part.
  """
  @spec list_without_time(Table.t(), :first | String.t()) :: page(wake())
  def list_without_time(table, :first), do: list_without_time(table, "")

  def list_without_time(table, last) do
    select = """
    WITH part AS (SELECT key, wake_version IS DISTINCT FROM version AS untimed
    FROM #{table.sql_name} WHERE name = $1 AND key > $2 ORDER BY key LIMIT #{@rows_per_page})
    SELECT key, untimed FROM part WHERE untimed OR key = (SELECT max(key) FROM part) ORDER BY key
    """

    with {:ok, rows} <- query(table, select, [last]) do
      next = if rows == [], do: :done, else: hd(List.last(rows))
      {:ok, for([key, true] <- rows, do: {Key.decode(key), 0}), next}
    end
  end

  defp query(table, select, parameters) do
    Table.in_turn(table, fn -> Table.query(table, {select, [table.entities | parameters]}) end)
  end
end
