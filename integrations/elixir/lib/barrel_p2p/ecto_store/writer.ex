# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.EctoStore.Writer do
  @moduledoc false
  # Writes that take effect once, however often they are sent.
  #
  # Writes of one kind that wait together share a statement, which is sent once. Each write that it has
  # not made continues alone, in the process of its key. So a conflict, a locked row or a row that the
  # database refuses concerns only that key.
  #
  # The writer chooses the new version. If its own statement changes no row, it looks for that version:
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

  alias BarrelP2P.EctoStore.{Batcher, Statements, Table}

  @behaviour Batcher

  @type change ::
          {:insert, state :: binary()}
          | {:update, expected :: binary(), state :: binary()}
          | {:timed_insert, state :: binary(), wake_at :: integer() | nil}
          | {:timed_update, expected :: binary(), state :: binary(), wake_at :: integer() | nil}
          | {:delete, expected :: binary()}
  @typedoc "Each `unanswered` send may have taken effect, or may still do so."
  @type t :: %{
          key: String.t(),
          change: change(),
          version: binary(),
          unanswered: non_neg_integer()
        }

  @doc """
  Returns the new version. If the caller repeats a write that has failed, it is the same write. Runs in
  the process of a key.
  """
  @spec write(Table.t(), String.t(), change()) ::
          {:ok, binary()} | {:error, :conflict | :unknown} | Table.error()
  def write(table, key, change) do
    {version, earlier} = resume({table, key, change})
    write = %{key: key, change: change, version: version, unanswered: earlier}
    finish(Batcher.run(table, lane(write), write, measure(write)), table, write)
  end

  defp finish(:saved, _table, write), do: {:ok, write.version}
  defp finish(:conflict, _table, _write), do: {:error, :conflict}
  defp finish(:unknown, _table, _write), do: {:error, :unknown}

  defp finish({:left, unanswered}, table, write) do
    write = %{write | unanswered: unanswered}
    finish(Batcher.run_alone(table, lane(write), write), table, write)
  end

  defp finish({:failed, reason, unanswered}, table, write) do
    Process.put(__MODULE__, {digest({table, write.key, write.change}), write.version, unanswered})
    {:error, reason}
  end

  defp finish({:error, no_connection}, table, %{unanswered: 0} = write) do
    finish({:failed, no_connection, 0}, table, write)
  end

  defp finish({:error, _no_connection}, table, write) do
    reason = {:database, "a statement got no answer, and no connection was free to repeat it"}
    finish({:failed, reason, write.unanswered}, table, write)
  end

  # The number of sends is unknown. Two keep the receipt, also if one is found.
  defp finish(:unanswered, table, write) do
    reason = {:database, "the process that sends the statement has exited"}
    finish({:failed, reason, write.unanswered + 2}, table, write)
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

  defp lane(write), do: {__MODULE__, elem(write.change, 0)}

  defp measure(%{key: key, change: change}) do
    IO.iodata_length([key | Enum.filter(Tuple.to_list(change), &is_binary/1)])
  end

  @impl true
  def send_batch(table, kind, [write]) do
    {result, unanswered} = Table.execute(table, Statements.write_one(table, write))
    unanswered = write.unanswered + unanswered

    case settle(result, table, write, unanswered) do
      {:saved, open} ->
        clean_up(kind, table, [%{write | unanswered: open}])
        [:saved]

      failure ->
        [failure]
    end
  end

  def send_batch(table, kind, writes) do
    case Table.execute_once(table, Statements.write_many(table, kind, writes)) do
      {{:ok, rows}, unanswered} ->
        versions = MapSet.new(rows, &hd/1)
        saved? = &MapSet.member?(versions, &1.version)
        clean_up(kind, table, Enum.filter(writes, saved?))

        for write <- writes do
          if saved?.(write), do: :saved, else: {:left, write.unanswered + unanswered}
        end

      {{:error, reason}, unanswered} ->
        for write <- writes, do: {:failed, reason, write.unanswered + unanswered}
    end
  end

  # With `:saved` comes the number of sends that may still arrive.
  defp settle({:ok, [_row]}, _table, _write, unanswered), do: {:saved, unanswered}
  defp settle({:error, reason}, _table, _write, unanswered), do: {:failed, reason, unanswered}

  # This is a statement of its own, so that it sees a send for whose lock the last one has waited.
  defp settle({:ok, []}, table, write, unanswered) do
    case Table.query(table, Statements.find_write(table, write)) do
      {:ok, [_ | _]} -> {:saved, max(unanswered - 1, 0)}
      {:ok, []} when unanswered == 0 -> :conflict
      {:ok, []} -> :unknown
      {:error, reason} -> {:failed, reason, unanswered}
    end
  end

  # The writes have succeeded, also if this fails.
  defp clean_up(kind, _table, _saved) when kind in [:update, :timed_update], do: :ok

  defp clean_up(_kind, table, saved) do
    closed = for %{unanswered: 0, version: version} <- saved, do: version
    if closed != [], do: Table.query(table, Statements.delete_receipts(table, closed))

    # A killed node leaves receipts too. Looking for them reads all, so one write in 256 does it.
    if Enum.any?(saved, &(&1.unanswered > 0 or :binary.first(&1.version) == 0)) do
      Table.query(table, Statements.expire_receipts(table))
    end
  end
end
