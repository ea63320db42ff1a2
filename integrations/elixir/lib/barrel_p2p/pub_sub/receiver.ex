# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.PubSub.Receiver do
  @moduledoc false
  # Passes the messages of other nodes to the subscribers of this node. A receiver is
  # registered under its name, and is a member of the group with that name.
  #
  # The heartbeats of a tracker have numbers, and are passed on in their order. A receiver
  # requests missing ones from the receiver with its name on the sender's node.

  use GenServer
  require Logger
  alias BarrelP2P.PubSub.{ReplayBuffer, Sequence}

  @compile {:no_warn_undefined, Phoenix.PubSub}

  # A request opens a channel, so a late heartbeat gets this long to arrive by itself.
  @reorder_ms 500
  # The wait for the answer. A tracker drops a node after 30 seconds without a heartbeat.
  @resend_ms 5000
  # Heartbeats and unused sequences stay for at least twice these 30 seconds.
  @keep_ms 60_000

  @spec start_link({pubsub :: atom(), scope :: atom(), name :: atom()}) :: GenServer.on_start()
  def start_link({_pubsub, _scope, name} = arguments) do
    GenServer.start_link(__MODULE__, arguments, name: name)
  end

  @impl true
  def init({pubsub, scope, name}) do
    case :barrel_p2p_pg.join(scope, name, self()) do
      :ok ->
        Process.send_after(self(), :expire, @keep_ms)
        {:ok, %{pubsub: pubsub, name: name, sequences: %{}, buffer: ReplayBuffer.new()}}

      {:error, reason} ->
        {:stop, {:join_failed, reason}}
    end
  end

  @impl true
  def handle_info({:broadcast, {sender, number}, topic, _, _} = envelope, state)
      when node(sender) == node() do
    buffer = ReplayBuffer.add(state.buffer, now(), {sender, topic}, number, envelope)
    {:noreply, %{state | buffer: buffer}}
  end

  def handle_info({:broadcast, {sender, number}, topic, _, _} = envelope, state) do
    case Sequence.add(open_sequence(state, sender, topic, number), number, envelope) do
      {:gap, sequence} ->
        Process.send_after(self(), {:request, sender, topic, number - 1}, @reorder_ms)
        {:noreply, advance({[], sequence}, sender, topic, state)}

      result ->
        {:noreply, advance(result, sender, topic, state)}
    end
  end

  def handle_info({:broadcast, origin, topic, message, dispatcher}, state) do
    # The tree also delivers on the sender's node, where Phoenix has dispatched already.
    if origin != node(), do: dispatch(state.pubsub, topic, message, dispatcher)
    {:noreply, state}
  end

  def handle_info({:direct, topic, message, dispatcher}, state) do
    dispatch(state.pubsub, topic, message, dispatcher)
    {:noreply, state}
  end

  def handle_info({:request, sender, topic, last}, state) do
    with {^sender, sequence, _used} <- state.sequences[{node(sender), topic}],
         first.._//_ when first <= last <- Sequence.pending(sequence, last) do
      send_apart({state.name, node(sender)}, [{:resend, self(), sender, topic, first, last}])
      Process.send_after(self(), {:skip, sender, topic, last}, @resend_ms)
    end

    {:noreply, state}
  end

  def handle_info({:resend, receiver, sender, topic, first, last}, state) do
    envelopes = ReplayBuffer.select(state.buffer, {sender, topic}, first..last//1)
    send_apart(receiver, envelopes ++ [{:skip, sender, topic, last}])
    {:noreply, state}
  end

  def handle_info({:skip, sender, topic, last}, state) do
    case state.sequences[{node(sender), topic}] do
      {^sender, sequence, _used} ->
        {:noreply, advance(Sequence.skip(sequence, last), sender, topic, state)}

      _ ->
        {:noreply, state}
    end
  end

  def handle_info(:expire, state) do
    Process.send_after(self(), :expire, @keep_ms)
    oldest = now() - @keep_ms
    sequences = Map.filter(state.sequences, fn {_, {_, _, used}} -> used >= oldest end)
    {:noreply, %{state | sequences: sequences, buffer: ReplayBuffer.expire(state.buffer, oldest)}}
  end

  def handle_info(_other, state), do: {:noreply, state}

  # A tracker takes a heartbeat of another start for a restart, so the held heartbeats of the
  # previous sender must come before those of its successor.
  defp open_sequence(state, sender, topic, number) do
    case state.sequences[{node(sender), topic}] do
      {^sender, sequence, _used} ->
        sequence

      {_previous, sequence, _used} ->
        {due, _} = Sequence.skip(sequence, :all)
        dispatch_all(state.pubsub, due)
        Sequence.new(number)

      nil ->
        Sequence.new(number)
    end
  end

  defp advance({due, sequence}, sender, topic, state) do
    dispatch_all(state.pubsub, due)
    put_in(state.sequences[{node(sender), topic}], {sender, sequence, now()})
  end

  # A full channel suspends its senders, and the receiver also serves other nodes.
  defp send_apart(target, messages) do
    spawn(fn -> Enum.each(messages, &:barrel_p2p_remote.send(target, &1)) end)
  end

  defp now, do: System.monotonic_time(:millisecond)

  defp dispatch_all(pubsub, envelopes) do
    for {:broadcast, _, topic, message, dispatcher} <- envelopes do
      dispatch(pubsub, topic, message, dispatcher)
    end
  end

  # The sender names the dispatcher, which this node may lack during an upgrade. A crash
  # would lose the other messages in the mailbox.
  @spec dispatch(pubsub :: atom(), binary(), term(), module()) :: :ok
  def dispatch(pubsub, topic, message, dispatcher) do
    Phoenix.PubSub.local_broadcast(pubsub, topic, message, dispatcher)
  catch
    kind, reason ->
      shown_topic = :barrel_p2p_redact.label(topic)
      failure = :barrel_p2p_redact.term({kind, reason})

      Logger.error(
        "#{inspect(pubsub)} dropped a message for the topic #{inspect(shown_topic)}, because the " <>
          "dispatcher #{inspect(dispatcher)} failed with #{inspect(failure)}. " <>
          "Run the same dispatcher on all nodes."
      )
  end
end
