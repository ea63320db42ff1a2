# SPDX-License-Identifier: Apache-2.0
defmodule MyApp.Cart do
  @moduledoc "The cart of one customer. It runs where it was opened, and every node finds it."
  use GenServer, restart: :temporary

  def open(customer), do: DynamicSupervisor.start_child(MyApp.Carts, {__MODULE__, customer})
  def whereis(customer), do: GenServer.whereis(name(customer))
  def add(customer, item), do: GenServer.call(name(customer), {:add, item})
  def checkout(customer), do: GenServer.call(name(customer), :checkout)

  def start_link(customer), do: GenServer.start_link(__MODULE__, customer, name: name(customer))

  defp name(customer), do: {:via, :barrel_p2p, {:cart, customer}}

  @impl true
  def init(customer), do: {:ok, %{customer: customer, cents: 0}}

  @impl true
  def handle_call({:add, item}, _from, cart) do
    case MyApp.Prices.fetch(item) do
      {:ok, cents} -> {:reply, :ok, %{cart | cents: cart.cents + cents}}
      {:error, _} = error -> {:reply, error, cart}
    end
  end

  def handle_call(:checkout, _from, cart) do
    :ok = MyApp.Orders.publish(cart.customer, cart.cents)
    {:stop, :normal, {:ok, cart.cents}, cart}
  end
end
