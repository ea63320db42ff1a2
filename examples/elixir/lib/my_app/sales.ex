# SPDX-License-Identifier: Apache-2.0
defmodule MyApp.Sales do
  @moduledoc "One process for the whole cluster. It adds up the orders."
  use GenServer

  def add(cents), do: :barrel_p2p_singleton.call(:sales, {:add, cents}, 30_000)
  def total, do: :barrel_p2p_singleton.call(:sales, :total, 30_000)

  def start_link, do: GenServer.start_link(__MODULE__, [])

  @impl true
  def init([]) do
    Process.flag(:trap_exit, true)
    {:ok, Map.get(:barrel_p2p.take_over(), :state, 0)}
  end

  @impl true
  def handle_call({:add, cents}, _from, total), do: {:reply, :ok, total + cents}
  def handle_call(:total, _from, total), do: {:reply, total, total}

  @impl true
  def terminate(_reason, total), do: :barrel_p2p.hand_over(total)
end
