# SPDX-License-Identifier: Apache-2.0
defmodule Counter do
  @moduledoc "An entity for the tests. The nodes of a test cluster cannot load a test file."
  use BarrelP2P.Entity, store: :memory, partitions: 8

  @impl true
  def init(_key, :new), do: {:ok, 0}
  def init(_key, {:saved, count}), do: {:ok, count}

  @impl true
  def handle_call(:get, _from, count), do: {:reply, count, count}
  def handle_call({:add, n}, _from, count), do: {:reply, count + n, count + n}
  def handle_call({:run, function}, from, count), do: function.(from, count)

  @impl true
  def handle_cast({:add, n}, count), do: {:noreply, count + n}

  # The result of `Task.async/1`.
  @impl true
  def handle_info({task, {:add, n, from}}, count) do
    Process.demonitor(task, [:flush])
    GenServer.reply(from, count + n)
    {:noreply, count + n}
  end
end
