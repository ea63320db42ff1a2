# SPDX-License-Identifier: Apache-2.0
defmodule MyApp.Application do
  @moduledoc false
  use Application

  @impl true
  def start(_type, _arguments) do
    {:ok, _} = MyApp.Prices.open()

    children = [
      MyApp.Orders,
      {:barrel_p2p_singleton,
       name: :sales, start: {MyApp.Sales, :start_link, []}, start_timeout: 10_000},
      {:barrel_p2p_shard_children,
       ring: :carts, start: {MyApp.Cart, :start_link, []}, start_timeout: 10_000},
      MyApp.Report
    ]

    Supervisor.start_link(children, strategy: :one_for_one, name: MyApp.Supervisor)
  end
end
