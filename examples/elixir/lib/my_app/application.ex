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
      MyApp.Cart,
      {:barrel_p2p_queue,
       queue: :reports,
       run: {MyApp.Report, :run},
       cron: [[key: :nightly, schedule: "0 0 * * *", payload: :sales]]}
    ]

    Supervisor.start_link(children, strategy: :one_for_one, name: MyApp.Supervisor)
  end
end
