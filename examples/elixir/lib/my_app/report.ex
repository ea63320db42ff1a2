# SPDX-License-Identifier: Apache-2.0
defmodule MyApp.Report do
  @moduledoc "A worker of the queue `:reports`. One node publishes the sales at midnight UTC."
  use GenServer
  require Logger

  @day :timer.hours(24)

  def run_now, do: :barrel_p2p.remind_after(:extra, 0, :sales, queue: :reports)

  def start_link(_), do: GenServer.start_link(__MODULE__, [])

  @impl true
  def init([]) do
    :ok = :barrel_p2p.subscribe_reminders(self(), queue: :reports)
    send(self(), :schedule)
    {:ok, nil}
  end

  @impl true
  def handle_info({:barrel_p2p_reminder, key, :sales, fence}, state) do
    :ok = MyApp.Orders.publish({:report, MyApp.Sales.total()})
    :ok = :barrel_p2p.ack_reminder(key, fence)
    {:noreply, state}
  end

  def handle_info(:schedule, state) do
    midnight = (div(System.os_time(:millisecond), @day) + 1) * @day
    options = [queue: :reports, every: @day, if_absent: true]

    case :barrel_p2p.remind(:nightly, midnight, :sales, options) do
      :ok -> :ok
      {:error, :exists} -> :ok
      {:error, reason} -> schedule_later(reason)
    end

    {:noreply, state}
  end

  defp schedule_later(reason) do
    Logger.warning("the nightly report is not scheduled yet: #{inspect(reason)}")
    Process.send_after(self(), :schedule, 10_000)
  end
end
