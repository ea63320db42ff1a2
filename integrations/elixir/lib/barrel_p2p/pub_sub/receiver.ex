# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.PubSub.Receiver do
  @moduledoc false
  # Passes the messages of other nodes to the subscribers of this node. A receiver is
  # registered under its name, and is a member of the group with that name.

  use GenServer
  require Logger

  @compile {:no_warn_undefined, Phoenix.PubSub}

  @spec start_link({pubsub :: atom(), scope :: atom(), name :: atom()}) :: GenServer.on_start()
  def start_link({_pubsub, _scope, name} = arguments) do
    GenServer.start_link(__MODULE__, arguments, name: name)
  end

  @impl true
  def init({pubsub, scope, name}) do
    case :barrel_p2p_pg.join(scope, name, self()) do
      :ok -> {:ok, pubsub}
      {:error, reason} -> {:stop, {:join_failed, reason}}
    end
  end

  @impl true
  def handle_info({:broadcast, origin, topic, message, dispatcher}, pubsub) do
    # The tree also delivers on the sender's node, where Phoenix has dispatched already.
    if origin != node(), do: dispatch(pubsub, topic, message, dispatcher)
    {:noreply, pubsub}
  end

  def handle_info({:direct, topic, message, dispatcher}, pubsub) do
    dispatch(pubsub, topic, message, dispatcher)
    {:noreply, pubsub}
  end

  def handle_info(_other, pubsub), do: {:noreply, pubsub}

  # The sender names the dispatcher, which this node may lack during an upgrade. A crash
  # would lose the other messages in the mailbox.
  defp dispatch(pubsub, topic, message, dispatcher) do
    Phoenix.PubSub.local_broadcast(pubsub, topic, message, dispatcher)
  catch
    kind, reason ->
      Logger.error(
        "#{inspect(pubsub)} dropped a message for the topic #{inspect(topic)}, because the " <>
          "dispatcher #{inspect(dispatcher)} failed with #{inspect({kind, reason})}. " <>
          "Run the same dispatcher on all nodes."
      )
  end
end
