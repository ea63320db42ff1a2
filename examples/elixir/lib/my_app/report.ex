# SPDX-License-Identifier: Apache-2.0
defmodule MyApp.Report do
  @moduledoc "The job of the queue `:reports`. One node publishes the sales at midnight UTC."

  def run(_key, :sales, _job), do: MyApp.Orders.publish({:report, MyApp.Sales.total()})

  def request, do: :barrel_p2p_queue.add(:reports, :extra, :sales)
end
