# SPDX-License-Identifier: Apache-2.0
defmodule MyApp.Orders do
  @moduledoc "A group whose members get the orders and the reports of all nodes."

  def child_spec(_), do: %{id: __MODULE__, start: {:barrel_p2p_pg, :start_link, [:shop]}}
  def subscribe, do: :barrel_p2p_pg.join(:shop, :orders, self())
  def publish(event), do: :barrel_p2p_pg.publish(:shop, :orders, event)
end
