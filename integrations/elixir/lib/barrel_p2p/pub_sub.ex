# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.PubSub do
  @moduledoc """
  An adapter for `Phoenix.PubSub` 2 on `:barrel_p2p_pg`.

  The default adapter of Phoenix reaches directly connected nodes. This one reaches every
  member of the cluster that runs a PubSub of the same name.

      {Phoenix.PubSub, name: MyApp.PubSub, adapter: BarrelP2P.PubSub}

  The option `:via` selects the path of a broadcast:

    * `:direct` uses a distribution channel to each node. The messages of one sender keep
      their order.
    * `:tree` uses the broadcast tree. It does not keep the order, and opens channels only for
      a message that the tree does not take, see `:prefer_tree` of `:barrel_p2p_pg.publish/4`.
    * `:auto`, the default, is `:tree` for the heartbeats of `Phoenix.Tracker`, and `:direct`
      for all other messages.

  On any path, heartbeats arrive in their order, and a node requests those that it has missed.
  A tracker that skips an update reports no leave for the replaced entry, which browsers then
  show until they join again.

  Each node runs the same number of receivers, so nodes may differ in `:pool_size` and `:via`.

  The adapter also exchanges messages with connected nodes that run the default adapter, so you
  can change it in a rolling deploy. Keep `:pool_size` as it is until all nodes have changed.
  """

  # `@behaviour Phoenix.PubSub.Adapter` is left out, because it would need Phoenix to compile.
  use Supervisor

  alias BarrelP2P.PubSub.{Bridge, Receiver}

  @typedoc "The name that Phoenix gives the adapter. Also the name of its scope and its table."
  @type adapter_name :: atom()
  @type option ::
          {:name | :adapter_name, atom()} | {:via, :auto | :direct | :tree} | {atom(), term()}

  # A sender selects the receiver on other nodes, so this number is part of the protocol.
  @receivers 8

  @doc "Returns the child specification. Phoenix calls this with its options and `:adapter_name`."
  @spec child_spec([option()]) :: Supervisor.child_spec()
  def child_spec(options) do
    %{id: __MODULE__, start: {__MODULE__, :start_link, [options]}, type: :supervisor}
  end

  @doc "Starts the adapter. Raises `ArgumentError` for an invalid `:via`."
  @spec start_link([option()]) :: Supervisor.on_start()
  def start_link(options) do
    pubsub = Keyword.fetch!(options, :name)
    adapter_name = Keyword.fetch!(options, :adapter_name)
    via = Keyword.get(options, :via, :auto)

    if via not in [:auto, :direct, :tree] do
      raise ArgumentError, "the option :via must be :auto, :direct or :tree, got: #{inspect(via)}"
    end

    arguments = {pubsub, adapter_name, via, Keyword.get(options, :pool_size) || 1}
    Supervisor.start_link(__MODULE__, arguments, name: Module.concat(adapter_name, Supervisor))
  end

  @doc "Returns the name under which `direct_broadcast/5` reaches this node."
  @spec node_name(adapter_name()) :: node()
  def node_name(_adapter_name), do: node()

  @doc """
  Sends a message to the subscribers on all other nodes. Phoenix serves those of this node.

  `:ok` does not confirm delivery. Neither size nor load causes an error, because
  `Phoenix.Tracker` would crash on it, and with it all tracked processes. In a task without a
  node name, the result is `{:error, :not_distributed}`, except for the topics of a tracker.
  """
  @spec broadcast(adapter_name(), binary(), term(), module()) ::
          :ok | {:error, :not_started | :not_distributed}
  def broadcast(adapter_name, "phx_presence:" <> _shard = topic, message, dispatcher) do
    with {:ok, receiver, via} <- select_receiver(adapter_name, topic) do
      number = Process.get({__MODULE__, adapter_name, topic}, 0)
      Process.put({__MODULE__, adapter_name, topic}, number + 1)
      envelope = {:broadcast, {self(), number}, topic, message, dispatcher}
      # The local receiver keeps a copy for requests. The tree delivers one by itself.
      if via == :direct, do: send({receiver, node()}, envelope)
      forward_to_default_nodes(adapter_name, receiver, envelope)
      publish(if(via == :auto, do: :tree, else: via), adapter_name, receiver, envelope)
    end
  end

  def broadcast(adapter_name, topic, message, dispatcher) do
    with {:ok, receiver, via} <-
           :barrel_p2p_mode.unless_task(fn -> select_receiver(adapter_name, self()) end) do
      envelope = {:broadcast, node(), topic, message, dispatcher}
      forward_to_default_nodes(adapter_name, receiver, envelope)
      publish(if(via == :auto, do: :direct, else: via), adapter_name, receiver, envelope)
    end
  end

  @doc """
  Sends a message to the subscribers on one node, which may be this one.

  It uses a distribution channel with any `:via`. `:ok` does not confirm delivery.
  """
  @spec direct_broadcast(adapter_name(), node(), binary(), term(), module()) ::
          :ok | {:error, :not_started | {:invalid_node_name, term()}}
  def direct_broadcast(adapter_name, node_name, topic, message, dispatcher)
      when is_atom(node_name) do
    # By name, because a reply can be due before the membership of its target has arrived.
    with {:ok, receiver, _via} <- select_receiver(adapter_name, self()) do
      if node_name in Bridge.default_nodes(adapter_name, receiver) do
        Bridge.forward(adapter_name, node_name, topic, message, dispatcher)
      else
        :barrel_p2p_remote.send({receiver, node_name}, {:direct, topic, message, dispatcher})
        :ok
      end
    end
  end

  def direct_broadcast(_adapter_name, node_name, _topic, _message, _dispatcher) do
    {:error, {:invalid_node_name, node_name}}
  end

  @impl true
  def init({pubsub, adapter_name, via, pool_size}) do
    names = for index <- 1..@receivers, do: Module.concat(adapter_name, "Receiver#{index}")
    :ets.new(adapter_name, [:named_table, read_concurrency: true])
    :ets.insert(adapter_name, Enum.with_index(names, fn name, index -> {index, name, via} end))

    receivers =
      for name <- names do
        Supervisor.child_spec({Receiver, {pubsub, adapter_name, name}}, id: name)
      end

    # The receivers must join again after a restart of the scope.
    scope = %{id: :scope, start: {:barrel_p2p_pg, :start_link, [adapter_name]}}
    bridges = Bridge.child_specs(pubsub, adapter_name, pool_size)
    Supervisor.init([scope | receivers] ++ bridges, strategy: :rest_for_one)
  end

  # A process or a tracker's topic always uses the same receiver, which keeps its order.
  defp select_receiver(adapter_name, key) do
    [{_index, receiver, via}] = :ets.lookup(adapter_name, :erlang.phash2(key, @receivers))
    {:ok, receiver, via}
  rescue
    _ in [ArgumentError, MatchError] -> {:error, :not_started}
  end

  defp forward_to_default_nodes(adapter_name, receiver, {_, _, topic, message, dispatcher}) do
    adapter_name
    |> Bridge.default_nodes(receiver)
    |> Enum.each(&Bridge.forward(adapter_name, &1, topic, message, dispatcher))
  end

  # A group has one member on each node. `:barrel_p2p_pg.publish/3` would save no copy, and
  # would pass the messages of all receivers through the process of the scope.
  defp publish(:direct, scope, group, envelope) do
    for node <- :barrel_p2p_pg.which_nodes(scope, group) do
      :barrel_p2p_remote.send_to_member({group, node}, envelope)
    end

    :ok
  end

  # In a task, or while the scope restarts, no other node is known. The message is then lost, as
  # with `:direct`.
  defp publish(:tree, scope, group, envelope) do
    with {:error, reason} when reason in [:not_started, :not_distributed] <-
           :barrel_p2p_pg.publish(scope, group, envelope, via: :prefer_tree),
         do: :ok
  end
end
