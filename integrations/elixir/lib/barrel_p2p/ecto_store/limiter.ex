# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.EctoStore.Limiter do
  @moduledoc false
  # A semaphore that keeps the statements of entities within the pool of their Repo.
  #
  # Ecto drops requests that wait for a connection for more than about 100 ms. Thousands of keys can
  # start at once, as after a failover, and would then fail together with the application's own
  # queries. So they wait here, in the order of their arrival.
  #
  # The first statement starts the process of a Repo. It needs no supervisor, because it has no state
  # that outlasts a statement, and the next one starts it again.
  use GenServer

  # Below the default `start_timeout`, so that a start fails with this cause and not with `timeout`.
  @max_wait_ms 8000

  @doc "Returns the result of the function, which runs when fewer than `limit` others do."
  @spec run(module(), pos_integer(), function()) :: term()
  def run(repo, limit, function) do
    server = find_or_start(__MODULE__, Module.concat(__MODULE__, repo), limit)

    try do
      GenServer.call(server, :acquire, @max_wait_ms)
    catch
      :exit, {:timeout, _call} ->
        {:error, {:database, "no connection was free for #{@max_wait_ms} ms; nothing was sent"}}
    else
      :ok -> function.()
    after
      GenServer.cast(server, {:release, self()})
    end
  end

  @doc "Returns the process of a `GenServer` module that has this name."
  @spec find_or_start(module(), atom(), term()) :: pid()
  def find_or_start(module, name, argument) do
    Process.whereis(name) || start(module, name, argument)
  end

  defp start(module, name, argument) do
    case GenServer.start(module, argument, name: name) do
      {:ok, server} -> server
      {:error, {:already_started, server}} -> server
    end
  end

  # `order` may still have processes that have given up.
  @impl true
  def init(limit), do: {:ok, %{limit: limit, holders: %{}, waiting: %{}, order: :queue.new()}}

  @impl true
  def handle_call(:acquire, {pid, _tag} = from, state) do
    waiting = Map.put(state.waiting, pid, from)
    {:noreply, admit(%{state | waiting: waiting, order: :queue.in(pid, state.order)})}
  end

  @impl true
  def handle_cast({:release, pid}, state), do: {:noreply, release(state, pid)}

  @impl true
  def handle_info({:DOWN, _monitor, :process, pid, _}, state), do: {:noreply, release(state, pid)}

  defp release(state, pid) do
    {monitor, holders} = Map.pop(state.holders, pid)
    if monitor, do: Process.demonitor(monitor, [:flush])
    admit(%{state | holders: holders, waiting: Map.delete(state.waiting, pid)})
  end

  defp admit(state) when map_size(state.holders) >= state.limit, do: state

  defp admit(state) do
    case :queue.out(state.order) do
      {{:value, pid}, order} -> admit(grant(%{state | order: order}, pid))
      {:empty, _order} -> state
    end
  end

  defp grant(state, pid) do
    case Map.pop(state.waiting, pid) do
      {nil, _waiting} ->
        state

      {from, waiting} ->
        GenServer.reply(from, :ok)
        %{state | waiting: waiting, holders: Map.put(state.holders, pid, Process.monitor(pid))}
    end
  end
end
