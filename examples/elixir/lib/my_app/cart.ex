# SPDX-License-Identifier: Apache-2.0
defmodule MyApp.Cart do
  @moduledoc "One process for each customer. Its state is the sum of the cart, in cents."
  use BarrelP2P.Entity, store: {:map, :carts}

  def add(customer, item) do
    with {:ok, cents} <- MyApp.Prices.fetch(item), do: call(customer, {:add, cents})
  end

  def total(customer), do: call(customer, :total)

  def checkout(customer) do
    with {:ok, cents} <- call(customer, :take) do
      :ok = MyApp.Sales.add(cents)
      :ok = MyApp.Orders.publish({:order, customer, cents})
      {:ok, cents}
    end
  end

  @impl true
  def init(_customer, :new), do: {:ok, 0}
  def init(_customer, {:saved, total}), do: {:ok, total}

  @impl true
  def handle_call({:add, cents}, _from, total), do: {:reply, :ok, total + cents}
  def handle_call(:total, _from, total), do: {:reply, total, total}
  def handle_call(:take, _from, 0), do: {:reply, {:error, :empty}, 0}
  def handle_call(:take, _from, total), do: {:reply, {:ok, total}, 0}
end
