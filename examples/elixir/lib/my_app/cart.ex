# SPDX-License-Identifier: Apache-2.0
defmodule MyApp.Cart do
  @moduledoc "Carts on a named ring. Each process holds the carts of one partition."
  use GenServer

  def add(customer, item) do
    with {:ok, cents} <- MyApp.Prices.fetch(item), do: call(customer, {:add, customer, cents})
  end

  def total(customer), do: call(customer, {:total, customer})

  def checkout(customer) do
    with {:ok, cents} <- call(customer, {:take, customer}) do
      :ok = MyApp.Sales.add(cents)
      :ok = MyApp.Orders.publish({:order, customer, cents})
      {:ok, cents}
    end
  end

  def start_link(_partition), do: GenServer.start_link(__MODULE__, [])

  defp call(customer, request) do
    :barrel_p2p_shard_children.call(:carts, customer, request, 30_000)
  end

  @impl true
  def init([]) do
    Process.flag(:trap_exit, true)
    {:ok, Map.get(:barrel_p2p.take_over(), :state, %{})}
  end

  @impl true
  def handle_call({:add, customer, cents}, _from, carts) do
    {:reply, :ok, Map.update(carts, customer, cents, &(&1 + cents))}
  end

  def handle_call({:total, customer}, _from, carts) do
    {:reply, Map.get(carts, customer, 0), carts}
  end

  def handle_call({:take, customer}, _from, carts) do
    case Map.pop(carts, customer) do
      {nil, _} -> {:reply, {:error, :empty}, carts}
      {cents, others} -> {:reply, {:ok, cents}, others}
    end
  end

  @impl true
  def terminate(_reason, carts), do: :barrel_p2p.hand_over(carts)
end
