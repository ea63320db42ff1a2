# SPDX-License-Identifier: Apache-2.0
defmodule Subscriber do
  @moduledoc "Runs on a test node: starts a PubSub, and records the messages of one topic."
  use GenServer

  def start(options), do: GenServer.start(__MODULE__, options, name: name(options[:name]))

  @doc "Returns the messages since the last call, once there are `count` of them."
  def take(pubsub, count), do: GenServer.call(name(pubsub), {:take, count}, 30_000)

  @doc "Returns whether the receivers of exactly these nodes are known, and their tags."
  def reaches?(pubsub, nodes) do
    scope = Module.concat(pubsub, Adapter)
    groups = :barrel_p2p_pg.which_groups(scope)
    found = for group <- groups, pid <- :barrel_p2p_pg.get_members(scope, group), do: node(pid)
    tagged = :barrel_p2p.members(tags: [otp: System.otp_release()])
    Enum.frequencies(found) == Map.new(nodes, &{&1, 8}) and nodes -- tagged == []
  end

  @doc "Returns whether a group of the default adapter has at least `count` members."
  def has_workers?(group, count), do: length(:pg.get_members(Phoenix.PubSub, group)) >= count

  @doc "Broadcasts `{sender, 1}` to `{sender, count}` from each of `senders` processes."
  def broadcast_series(pubsub, senders, count) do
    1..senders
    |> Enum.map(fn sender ->
      Task.async(fn ->
        for n <- 1..count, do: :ok = Phoenix.PubSub.broadcast(pubsub, "news", {sender, n})
      end)
    end)
    |> Task.await_many(:infinity)

    :ok
  end

  @doc "Broadcasts each of the messages from one process."
  def broadcast_each(pubsub, topic, messages) do
    Enum.each(messages, &(:ok = Phoenix.PubSub.broadcast(pubsub, topic, &1)))
  end

  @doc "Takes the broadcasts `sent` from a suspended receiver, and gives it `arriving` instead."
  def disturb(receiver, sent, arriving) do
    rearrange = fn state ->
      envelopes =
        Map.new(sent, fn message ->
          receive do: ({:broadcast, _, _, ^message, _} = envelope -> {message, envelope})
        end)

      for message <- arriving, do: send(self(), envelopes[message])
      state
    end

    :sys.replace_state(receiver, rearrange, 30_000)
    :ok
  end

  @doc "A dispatcher that marks its messages."
  def dispatch(subscribers, from, message) do
    Phoenix.PubSub.dispatch(subscribers, from, {:marked, message})
  end

  @impl true
  def init(options) do
    child = {Phoenix.PubSub, Keyword.put_new(options, :adapter, BarrelP2P.PubSub)}
    {:ok, _} = Supervisor.start_link([child], strategy: :one_for_one)
    :ok = Phoenix.PubSub.subscribe(options[:name], Keyword.get(options, :topic, "news"))
    {:ok, {[], nil}}
  end

  @impl true
  def handle_call({:take, count}, from, {messages, nil}), do: reply(messages, {from, count})

  @impl true
  def handle_info(message, {messages, waiter}), do: reply([message | messages], waiter)

  defp reply(messages, {from, count}) when length(messages) >= count do
    GenServer.reply(from, Enum.reverse(messages))
    {:noreply, {[], nil}}
  end

  defp reply(messages, waiter), do: {:noreply, {messages, waiter}}

  defp name(pubsub), do: Module.concat(pubsub, __MODULE__)
end
