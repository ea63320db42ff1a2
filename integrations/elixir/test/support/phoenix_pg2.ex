# SPDX-License-Identifier: Apache-2.0
defmodule Phoenix.PubSub.PG2 do
  @moduledoc "A stand-in for the default adapter. It sends to the second worker of other pools."
  use GenServer

  def start_link(options) do
    GenServer.start_link(__MODULE__, options, name: options[:adapter_name])
  end

  def broadcast(adapter_name, topic, message, dispatcher) do
    workers = :pg.get_members(Phoenix.PubSub, :"#{adapter_name}_2")
    Enum.each(workers, &send(&1, {:forward_to_local, topic, message, dispatcher}))
  end

  def direct_broadcast(adapter_name, node, topic, message, dispatcher) do
    Process.send({adapter_name, node}, {:forward_to_local, topic, message, dispatcher}, [])
  end

  @impl true
  def init(options) do
    :ok = :pg.join(Phoenix.PubSub, options[:adapter_name], self())
    {:ok, options[:name]}
  end

  @impl true
  def handle_info({:forward_to_local, topic, message, dispatcher}, pubsub) do
    Phoenix.PubSub.local_broadcast(pubsub, topic, message, dispatcher)
    {:noreply, pubsub}
  end
end
