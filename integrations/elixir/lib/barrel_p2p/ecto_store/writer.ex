# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.EctoStore.Writer do
  @moduledoc false
  # Writes that take effect once, however often they are sent. Runs in the process of a key.
  #
  # The writer chooses the new version. If its statement changes no row, it looks for that version:
  #
  #     found                                   an earlier send has taken effect
  #     not found, each send was answered       `:conflict`: nothing was saved
  #     not found, a send was not answered      `:unknown`: another node may have overwritten it
  #
  # A deletion leaves no row to find, and a repeated insert would bring back a row that another node
  # has deleted. So both add a receipt in the same statement: a row with the name `receipt`, which
  # no entities can have, and with the new version as its key. A second send fails on that key.
  #
  # The writer removes its receipt when no send can still arrive. Other receipts expire.

  alias BarrelP2P.EctoStore.Table

  @type change ::
          {:insert, state :: binary()}
          | {:update, expected :: binary(), state :: binary()}
          | {:delete, expected :: binary()}

  # Far longer than TCP or a pooler holds a statement.
  @receipt_seconds 86_400
  # The state of a receipt is its time on the server.
  @now "extract(epoch FROM now())::bigint"

  @doc "Returns the new version. If the caller repeats a write that has failed, it is the same write."
  @spec write(Table.t(), String.t(), change()) ::
          {:ok, binary()} | {:error, :conflict | :unknown} | Table.error()
  def write(table, key, change) do
    Table.in_turn(table, fn ->
      {version, earlier} = resume({table, key, change})
      {statement, parameters} = statement(table.sql_name, change)
      parameters = [table.entities, key, version | parameters]
      {result, unanswered} = Table.execute(table, statement, parameters)
      unanswered = earlier + unanswered

      case settle(result, table, key, version, unanswered) do
        {:saved, open} ->
          clean_up(change, table, version, open)
          {:ok, version}

        {:error, {:database, _message}} = error ->
          Process.put(__MODULE__, {digest({table, key, change}), version, unanswered})
          error

        {:error, _conflict_or_unknown} = error ->
          error
      end
    end)
  end

  defp resume(write) do
    with {failed, version, unanswered} <- Process.delete(__MODULE__),
         ^failed <- digest(write) do
      {version, unanswered}
    else
      _other -> {digest({node(), make_ref(), System.os_time()}), 0}
    end
  end

  defp digest(term), do: :erlang.md5(:erlang.term_to_binary(term))

  defp statement(table, {:insert, state}) do
    insert = """
    INSERT INTO #{table} (name, key, version, state) VALUES ($1, $2, $3, $4)
    ON CONFLICT DO NOTHING
    """

    {add_receipt(table, insert), [state]}
  end

  defp statement(table, {:update, expected, state}) do
    update = """
    UPDATE #{table} SET version = $3, state = $5
    WHERE name = $1 AND key = $2 AND version = $4 RETURNING version
    """

    {update, [expected, state]}
  end

  defp statement(table, {:delete, expected}) do
    delete = "DELETE FROM #{table} WHERE name = $1 AND key = $2 AND version = $4"
    {add_receipt(table, delete), [expected]}
  end

  defp add_receipt(table, statement) do
    """
    WITH changed AS (#{statement} RETURNING version)
    INSERT INTO #{table} (name, key, version, state)
    SELECT 'receipt', $3::uuid::text, $3::uuid, int8send(#{@now}) FROM changed RETURNING version
    """
  end

  # With `:saved` comes the number of sends that may still arrive.
  defp settle({:ok, [_row]}, _table, _key, _version, unanswered), do: {:saved, unanswered}
  defp settle({:error, reason}, _table, _key, _version, _unanswered), do: {:error, reason}

  # This is a statement of its own, so that it sees a send for whose lock the last one has waited.
  defp settle({:ok, []}, table, key, version, unanswered) do
    select = """
    SELECT version FROM #{table.sql_name} WHERE version = $3::uuid
    AND (name = $1 AND key = $2 OR name = 'receipt' AND key = $3::uuid::text)
    """

    case Table.query(table, select, [table.entities, key, version]) do
      {:ok, [_ | _]} -> {:saved, max(unanswered - 1, 0)}
      {:ok, []} when unanswered == 0 -> {:error, :conflict}
      {:ok, []} -> {:error, :unknown}
      {:error, reason} -> {:error, reason}
    end
  end

  # The write has succeeded, also if this fails.
  defp clean_up({:update, _expected, _state}, _table, _version, _open), do: :ok

  defp clean_up(_change, table, version, 0) do
    delete = "DELETE FROM #{table.sql_name} WHERE name = 'receipt' AND key = $1::uuid::text"
    Table.query(table, delete, [version])
    # A killed node leaves receipts too. Looking for them reads all, so one write in 256 does it.
    if :binary.first(version) == 0, do: expire_receipts(table)
  end

  defp clean_up(_change, table, _version, _open), do: expire_receipts(table)

  defp expire_receipts(table) do
    delete = """
    DELETE FROM #{table.sql_name}
    WHERE name = 'receipt' AND state < int8send(#{@now} - #{@receipt_seconds})
    """

    Table.query(table, delete, [])
  end
end
