# SPDX-License-Identifier: Apache-2.0
defmodule MyApp.Sales do
  @moduledoc "One process for the whole cluster. It adds up the orders since its start."
  use GenServer

  @name {:via, :barrel_p2p, __MODULE__}

  def start_link, do: GenServer.start_link(__MODULE__, [], name: @name)
  def whereis, do: GenServer.whereis(@name)
  def total, do: GenServer.call(@name, :total)

  @impl true
  def init([]) do
    :ok = MyApp.Orders.subscribe()
    {:ok, 0}
  end

  @impl true
  def handle_call(:total, _from, total), do: {:reply, total, total}

  @impl true
  def handle_info({:order, _customer, cents}, total), do: {:noreply, total + cents}
end
