# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.EctoStore.Reader do
  @moduledoc false
  # Reads rows. Keys of one kind that wait for their versions together share one statement.
  #
  # A read joins only a statement that has not been sent, so it sees each write that ended before it
  # began. It never waits for other reads to arrive. Like the limiter, the process of a Repo starts
  # with the first read.
  use GenServer

  alias BarrelP2P.EctoStore.{Limiter, Table}

  # For each kind. With only one, a connection that hangs would stop all reads.
  @max_statements 2
  # Keeps a statement below 2 MB.
  @max_keys 1000

  @doc "Returns the encoded state of a key, and its version."
  @spec load(Table.t(), String.t()) :: {:ok, binary(), binary()} | :not_found | Table.error()
  def load(table, key) do
    statement = "SELECT state, version FROM #{table.sql_name} WHERE name = $1 AND key = $2"

    case query(table, statement, key) do
      {:ok, [[state, version]]} -> {:ok, state, version}
      {:ok, []} -> :not_found
      {:error, reason} -> {:error, reason}
    end
  end

  @doc "Returns the version that a key has at some time during this call."
  @spec read_version(Table.t(), String.t()) :: {:ok, binary() | :undefined} | Table.error()
  # In the sandbox, the process that sends a statement decides which test's rows it sees.
  def read_version(%Table{sandbox?: true} = table, key), do: hd(read_versions(table, [key]))

  def read_version(table, key) do
    server = Limiter.find_or_start(__MODULE__, table.repo, %{})
    GenServer.call(server, {:read, table, key}, Limiter.max_wait_ms())
  catch
    :exit, {:timeout, _call} ->
      {:error, {:database, "the state was not confirmed within #{Limiter.max_wait_ms()} ms"}}
  end

  defp read_versions(table, keys) do
    statement = "SELECT key, version FROM #{table.sql_name} WHERE name = $1 AND key = ANY($2)"

    case query(table, statement, keys) do
      {:ok, rows} ->
        versions = Map.new(rows, &List.to_tuple/1)
        for key <- keys, do: {:ok, Map.get(versions, key, :undefined)}

      {:error, reason} ->
        for _key <- keys, do: {:error, reason}
    end
  end

  defp query(table, statement, keys) do
    Table.in_turn(table, fn -> Table.query(table, statement, [table.entities, keys]) end)
  end

  # The state has the waiting reads and the number of running statements, for each busy table.
  @impl true
  def init(tables), do: {:ok, tables}

  @impl true
  def handle_call({:read, table, key}, from, tables) do
    {waiting, running} = Map.get(tables, table, {:queue.new(), 0})
    {:noreply, advance(tables, table, :queue.in({from, key}, waiting), running)}
  end

  @impl true
  def handle_info({{:finished, table}, _monitor, :process, _pid, _reason}, tables) do
    {waiting, running} = Map.fetch!(tables, table)
    {:noreply, advance(tables, table, waiting, running - 1)}
  end

  defp advance(tables, table, waiting, running) do
    cond do
      running < @max_statements and not :queue.is_empty(waiting) ->
        {batch, rest} = :queue.split(min(:queue.len(waiting), @max_keys), waiting)
        start_statement(table, :queue.to_list(batch))
        advance(tables, table, rest, running + 1)

      running == 0 ->
        Map.delete(tables, table)

      true ->
        Map.put(tables, table, {waiting, running})
    end
  end

  defp start_statement(table, batch) do
    {callers, keys} = Enum.unzip(batch)
    answer = fn -> Enum.zip_with(callers, read_versions(table, keys), &GenServer.reply/2) end
    Process.spawn(answer, monitor: [tag: {:finished, table}])
  end
end
