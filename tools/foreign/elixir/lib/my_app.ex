# SPDX-License-Identifier: Apache-2.0
defmodule MyApp do
  use Application

  @impl true
  def start(_type, _arguments) do
    if fifo = System.get_env("STARTED_FIFO"), do: File.write!(fifo, "\n")
    Supervisor.start_link([], strategy: :one_for_one)
  end
end
