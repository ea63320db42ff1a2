# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.EctoStore.Statements do
  @moduledoc false
  # The SQL of writes, with its parameters. `BarrelP2P.EctoStore.Writer` explains the receipts.

  alias BarrelP2P.EctoStore.{Table, Writer}

  # Far longer than TCP or a pooler holds a statement.
  @receipt_seconds 86_400
  # The state of a receipt is its time on the server.
  @now "extract(epoch FROM now())::bigint"
  # The end of a shared insert. The setting ends with the statement.
  @in_order """
  WHERE set_config('lock_timeout', '100ms', true) IS NOT NULL
  ORDER BY key COLLATE "C" ON CONFLICT DO NOTHING RETURNING version
  """

  @doc "Makes one write, and returns a row if it has. Waits for the lock of its row."
  @spec write_one(Table.t(), Writer.t()) :: Table.statement()
  def write_one(table, %{key: key, version: version, change: change}) do
    [kind | values] = Tuple.to_list(change)
    {one(kind, table.sql_name), [table.entities, key, version | values]}
  end

  defp one(:insert, table) do
    add_receipt(table, """
    INSERT INTO #{table} (name, key, version, state) VALUES ($1, $2, $3, $4)
    ON CONFLICT DO NOTHING
    """)
  end

  defp one(:update, table) do
    """
    UPDATE #{table} SET version = $3, state = $5
    WHERE name = $1 AND key = $2 AND version = $4 RETURNING version
    """
  end

  defp one(:timed_insert, table) do
    add_receipt(table, """
    INSERT INTO #{table} (name, key, version, state, wake_at, wake_version)
    VALUES ($1, $2, $3, $4, $5, $3) ON CONFLICT DO NOTHING
    """)
  end

  defp one(:timed_update, table) do
    """
    UPDATE #{table} SET version = $3, state = $5, wake_at = $6, wake_version = $3
    WHERE name = $1 AND key = $2 AND version = $4 RETURNING version
    """
  end

  defp one(:delete, table) do
    add_receipt(table, "DELETE FROM #{table} WHERE name = $1 AND key = $2 AND version = $4")
  end

  defp add_receipt(table, statement) do
    """
    WITH changed AS (#{statement} RETURNING version)
    INSERT INTO #{table} (name, key, version, state)
    SELECT 'receipt', $3::uuid::text, $3::uuid, int8send(#{@now}) FROM changed RETURNING version
    """
  end

  @doc """
  Makes writes of one kind, and returns the new versions of those that it has made.

  No lock of one row holds up the others, and two such statements cannot deadlock: an update or a
  deletion skips a locked row. An insert cannot do that. So it takes its keys in order, and fails if
  another transaction is slow to finish with one of them.
  """
  @spec write_many(Table.t(), kind :: atom(), [Writer.t(), ...]) :: Table.statement()
  def write_many(table, kind, writes) do
    # With the name as a constant, old statistics could make PostgreSQL scan all rows that have it.
    rows =
      for %{key: key, version: version, change: change} <- writes do
        [table.entities, key, version | tl(Tuple.to_list(change))]
      end

    {many(kind, table.sql_name), Enum.zip_with(rows, & &1)}
  end

  defp many(:insert, table) do
    add_receipts(table, """
    INSERT INTO #{table} (name, key, version, state)
    SELECT * FROM unnest($1::text[], $2::text[], $3::uuid[], $4::bytea[]) AS w (name, key, version, state)
    #{@in_order}
    """)
  end

  defp many(:timed_insert, table) do
    add_receipts(table, """
    INSERT INTO #{table} (name, key, version, state, wake_at, wake_version)
    SELECT *, version FROM unnest($1::text[], $2::text[], $3::uuid[], $4::bytea[], $5::bigint[])
    AS w (name, key, version, state, wake_at) #{@in_order}
    """)
  end

  defp many(:update, table) do
    writes = """
    unnest($1::text[], $2::text[], $3::uuid[], $4::uuid[], $5::bytea[])
    AS w (name, key, version, expected, state)
    """

    "UPDATE #{table} AS e SET version = w.version, state = w.state FROM #{match(table, writes)}"
  end

  defp many(:timed_update, table) do
    writes = """
    unnest($1::text[], $2::text[], $3::uuid[], $4::uuid[], $5::bytea[], $6::bigint[])
    AS w (name, key, version, expected, state, wake_at)
    """

    """
    UPDATE #{table} AS e
    SET version = w.version, state = w.state, wake_at = w.wake_at, wake_version = w.version
    FROM #{match(table, writes)}
    """
  end

  defp many(:delete, table) do
    writes = """
    unnest($1::text[], $2::text[], $3::uuid[], $4::uuid[]) AS w (name, key, version, expected)
    """

    add_receipts(table, "DELETE FROM #{table} AS e USING #{match(table, writes)}")
  end

  defp match(table, writes) do
    """
    (SELECT w.* FROM #{writes} JOIN #{table} AS e USING (name, key)
    WHERE e.version = w.expected FOR UPDATE OF e SKIP LOCKED) AS w
    WHERE e.name = w.name AND e.key = w.key AND e.version = w.expected RETURNING w.version
    """
  end

  defp add_receipts(table, statement) do
    """
    WITH changed AS (#{statement})
    INSERT INTO #{table} (name, key, version, state)
    SELECT 'receipt', version::text, version, int8send(#{@now}) FROM changed RETURNING version
    """
  end

  @doc "Returns a row if the table has the version of a write, or its receipt."
  @spec find_write(Table.t(), Writer.t()) :: Table.statement()
  def find_write(table, write) do
    select = """
    SELECT version FROM #{table.sql_name} WHERE version = $3::uuid
    AND (name = $1 AND key = $2 OR name = 'receipt' AND key = $3::uuid::text)
    """

    {select, [table.entities, write.key, write.version]}
  end

  @doc "Removes the receipts of these versions."
  @spec delete_receipts(Table.t(), [binary(), ...]) :: Table.statement()
  def delete_receipts(table, versions) do
    delete = """
    DELETE FROM #{table.sql_name} WHERE name = 'receipt' AND key = ANY($1::uuid[]::text[])
    """

    {delete, [versions]}
  end

  @doc "Removes the receipts that no statement can need any more."
  @spec expire_receipts(Table.t()) :: Table.statement()
  def expire_receipts(table) do
    delete = """
    DELETE FROM #{table.sql_name}
    WHERE name = 'receipt' AND state < int8send(#{@now} - #{@receipt_seconds})
    """

    {delete, []}
  end
end
