# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.PubSub.Bridge do
  @moduledoc false
  # Exchanges messages with connected nodes that run Phoenix's default adapter, so that a cluster
  # can change its adapter node by node.
  #
  # That adapter has a pool of workers. Each is registered under a name, and is in the `:pg` group
  # with that name. A bridge takes the place of one worker. It is also in a second group, by which
  # other nodes tell it from a real worker.

  use GenServer
  alias BarrelP2P.PubSub.Receiver

  @scope Phoenix.PubSub

  @doc "Returns a bridge for each worker that the default adapter would start."
  @spec child_specs(pubsub :: atom(), adapter_name :: atom(), pos_integer()) ::
          [Supervisor.child_spec()]
  def child_specs(pubsub, adapter_name, pool_size) do
    others = for number <- 2..pool_size//1, do: :"#{adapter_name}_#{number}"

    for name <- [adapter_name | others] do
      Supervisor.child_spec({__MODULE__, {pubsub, name}}, id: name)
    end
  end

  @spec start_link({pubsub :: atom(), name :: atom()}) :: GenServer.on_start()
  def start_link({_pubsub, name} = arguments) do
    GenServer.start_link(__MODULE__, arguments, name: name)
  end

  @doc "Returns the nodes that run the default adapter. `receiver` is any receiver's name."
  @spec default_nodes(adapter_name :: atom(), receiver :: atom()) :: [node()]
  def default_nodes(adapter_name, receiver) do
    members = :pg.get_members(@scope, adapter_name)

    case members -- :pg.get_members(@scope, {__MODULE__, adapter_name}) do
      [] ->
        []

      # When a channel opens, `:pg` adds the two groups of a bridge in any order.
      workers ->
        known = [node() | :barrel_p2p_pg.which_nodes(adapter_name, receiver)]
        Enum.map(workers, &node/1) -- known
    end
  end

  @doc "Sends a message to the first worker of a node, which a pool of any size has."
  @spec forward(adapter_name :: atom(), node(), binary(), term(), module()) :: :ok
  def forward(adapter_name, node, topic, message, dispatcher) do
    envelope = {:forward_to_local, topic, message, dispatcher}
    :barrel_p2p_remote.send({adapter_name, node}, envelope)
    :ok
  end

  # The application `:phoenix_pubsub` runs the scope.
  @impl true
  def init({pubsub, name}) do
    if Process.whereis(@scope) do
      :ok = :pg.join(@scope, {__MODULE__, name}, self())
      :ok = :pg.join(@scope, name, self())
      {:ok, pubsub}
    else
      :ignore
    end
  end

  @impl true
  def handle_info({:forward_to_local, topic, message, dispatcher}, pubsub) do
    Receiver.dispatch(pubsub, topic, message, dispatcher)
    {:noreply, pubsub}
  end

  def handle_info(_other, pubsub), do: {:noreply, pubsub}
end
