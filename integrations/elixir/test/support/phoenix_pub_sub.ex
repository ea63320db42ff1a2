# SPDX-License-Identifier: Apache-2.0
defmodule Phoenix.PubSub do
  @moduledoc "A stand-in that calls an adapter as Phoenix.PubSub does, for tests without Hex."

  def child_spec(options) do
    name = Keyword.fetch!(options, :name)
    adapter = {Keyword.fetch!(options, :adapter), Module.concat(name, Adapter)}

    children = [
      {Registry, keys: :duplicate, name: name, meta: [adapter: adapter]},
      {elem(adapter, 0), [adapter_name: elem(adapter, 1)] ++ options}
    ]

    start = {Supervisor, :start_link, [children, [strategy: :rest_for_one]]}
    %{id: name, start: start, type: :supervisor}
  end

  def subscribe(pubsub, topic) do
    with {:ok, _owner} <- Registry.register(pubsub, topic, nil), do: :ok
  end

  def node_name(pubsub), do: call_adapter(pubsub, :node_name, [])

  def broadcast(pubsub, topic, message, dispatcher \\ __MODULE__) do
    with :ok <- call_adapter(pubsub, :broadcast, [topic, message, dispatcher]) do
      local_broadcast(pubsub, topic, message, dispatcher)
    end
  end

  def direct_broadcast(node, pubsub, topic, message, dispatcher \\ __MODULE__) do
    call_adapter(pubsub, :direct_broadcast, [node, topic, message, dispatcher])
  end

  def local_broadcast(pubsub, topic, message, dispatcher) do
    Registry.dispatch(pubsub, topic, &dispatcher.dispatch(&1, :none, message))
  end

  def dispatch(subscribers, :none, message) do
    Enum.each(subscribers, fn {pid, _metadata} -> send(pid, message) end)
  end

  defp call_adapter(pubsub, function, arguments) do
    {:ok, {module, name}} = Registry.meta(pubsub, :adapter)
    apply(module, function, [name | arguments])
  end
end
