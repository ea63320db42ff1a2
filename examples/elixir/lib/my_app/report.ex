# SPDX-License-Identifier: Apache-2.0
defmodule MyApp.Report do
  @moduledoc "The job of the queue `:reports`. One node publishes the sales at midnight UTC."
  require Logger

  @day :timer.hours(24)

  def run(_key, :sales, _job), do: MyApp.Orders.publish({:report, MyApp.Sales.total()})

  def run_now, do: :barrel_p2p_queue.add(:reports, :extra, :sales)

  def schedule do
    midnight = (div(System.os_time(:millisecond), @day) + 1) * @day
    options = [at: midnight, every: @day, if_absent: true]

    case :barrel_p2p_queue.add(:reports, :nightly, :sales, options) do
      :ok -> :ok
      {:error, :exists} -> :ok
      {:error, reason} -> schedule_later(reason)
    end
  end

  defp schedule_later(reason) do
    Logger.warning("the nightly report is not scheduled yet: #{inspect(reason)}")
    Process.sleep(10_000)
    schedule()
  end
end
