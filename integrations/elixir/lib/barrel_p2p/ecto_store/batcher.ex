# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.EctoStore.Batcher do
  @moduledoc false
  # Lets the requests of different keys share a statement. Each table has a lane of
  # `:barrel_p2p_group_commit` for each kind of statement.
  #
  # Like the limiter, the process of a Repo starts with the first request.
  use GenServer

  alias BarrelP2P.EctoStore.{Limiter, Table}

  @type lane :: {module(), kind :: atom()}

  @doc "Sends the statements of a batch, and returns a result for each request."
  @callback send_batch(Table.t(), kind :: atom(), requests :: [term(), ...]) :: [term(), ...]

  # PostgreSQL compresses the states of a statement on one core, so larger ones gain nothing.
  @max_shared_bytes 32 * 1024

  @doc """
  Returns the result of a request with `bytes` of parameters, or the error of the limiter. Returns
  `:unanswered` if the process that sends it was killed.
  """
  @spec run(Table.t(), lane(), term(), non_neg_integer()) :: term()
  # In the sandbox, the process that sends a statement decides which test's rows it sees.
  def run(table, lane, request, bytes) when table.sandbox? or bytes > @max_shared_bytes do
    run_alone(table, lane, request)
  end

  def run(table, lane, request, bytes) do
    server = Limiter.find_or_start(__MODULE__, table.batcher, %{})

    try do
      GenServer.call(server, {{table, lane}, request, bytes}, :infinity)
    catch
      :exit, _reason -> :unanswered
    else
      {:done, result} ->
        result

      {:alone, ended} ->
        result = run_alone(table, lane, request)
        send(server, ended)
        result
    end
  end

  @doc "Like `run/4`, with a statement of its own that the caller sends."
  @spec run_alone(Table.t(), lane(), term()) :: term()
  def run_alone(table, {module, kind}, request) do
    Table.in_turn(table, fn -> hd(module.send_batch(table, kind, [request])) end)
  end

  @impl true
  def init(lanes), do: {:ok, lanes}

  @impl true
  def handle_call({id, request, bytes}, from, lanes) do
    {batch, lanes} = :barrel_p2p_group_commit.add(id, {from, request}, bytes, lanes)
    start_sender(batch)
    {:noreply, lanes}
  end

  @impl true
  def handle_info({:barrel_p2p_group_commit, _event} = message, lanes) do
    {batch, lanes} = :barrel_p2p_group_commit.handle_message(message, lanes)
    start_sender(batch)
    {:noreply, lanes}
  end

  defp start_sender(:none), do: :ok
  defp start_sender({_id, [{from, _request}], ended}), do: GenServer.reply(from, {:alone, ended})

  defp start_sender({{table, lane}, batch, ended}) do
    server = self()

    spawn_link(fn ->
      replies = send_in_turn(table, lane, batch)
      send(server, ended)
      for {from, result} <- replies, do: GenServer.reply(from, {:done, result})
    end)
  rescue
    SystemLimitError -> for {from, _request} <- batch, do: GenServer.reply(from, {:alone, ended})
  end

  defp send_in_turn(table, lane, batch) do
    with {:error, _} = error <- Table.in_turn(table, fn -> send_living(table, lane, batch) end) do
      for {from, _request} <- batch, do: {from, error}
    end
  end

  # The write of an entity that was killed while it waited could overtake that of its successor.
  defp send_living(table, {module, kind}, batch) do
    case Enum.unzip(for {{pid, _tag}, _} = entry <- batch, Process.alive?(pid), do: entry) do
      {[], []} -> []
      {callers, requests} -> Enum.zip(callers, module.send_batch(table, kind, requests))
    end
  end
end
