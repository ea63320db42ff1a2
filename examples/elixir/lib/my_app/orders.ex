# SPDX-License-Identifier: Apache-2.0
defmodule MyApp.Orders do
  @moduledoc "A group whose members get `{:order, customer, cents}` for the orders of all nodes."

  def child_spec(_), do: %{id: __MODULE__, start: {:barrel_p2p_pg, :start_link, [:shop]}}
  def subscribe, do: :barrel_p2p_pg.join(:shop, :orders, self())
  def subscribers, do: :barrel_p2p_pg.get_members(:shop, :orders)

  def publish(customer, cents) do
    :barrel_p2p_pg.publish(:shop, :orders, {:order, customer, cents})
  end
end
