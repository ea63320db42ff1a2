# SPDX-License-Identifier: Apache-2.0
defmodule MyApp.Application do
  @moduledoc false
  use Application

  @impl true
  def start(_type, _arguments) do
    {:ok, _} = MyApp.Prices.open()

    children = [
      MyApp.Orders,
      {DynamicSupervisor, name: MyApp.Carts},
      {:barrel_p2p_singleton,
       name: :sales, start: {MyApp.Sales, :start_link, []}, start_timeout: 10_000}
    ]

    # MyApp.Sales must join its group again after a restart of MyApp.Orders.
    Supervisor.start_link(children, strategy: :rest_for_one, name: MyApp.Supervisor)
  end
end
