# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.PubSub.ReplayBuffer do
  @moduledoc false
  # The latest numbered messages of this node, which other nodes may request again. Pure.

  defstruct entries: :queue.new(), bytes: 0

  @type t :: %__MODULE__{entries: :queue.queue(), bytes: non_neg_integer()}

  # Twice the largest message of the tree, or the changes of about 50,000 presences.
  @max_bytes 16 * 1024 * 1024

  @doc "Returns an empty buffer."
  @spec new() :: t()
  def new, do: %__MODULE__{}

  @doc "Adds a message, and drops the oldest ones beyond the limit."
  @spec add(t(), time :: integer(), stream :: term(), number :: integer(), term()) :: t()
  def add(%{entries: entries, bytes: bytes} = buffer, time, stream, number, message) do
    size = :erlang.external_size(message)
    entries = :queue.in({time, size, stream, number, message}, entries)
    expire(%{buffer | entries: entries, bytes: bytes + size}, nil)
  end

  @doc "Returns the messages of a stream that have one of these numbers, oldest first."
  @spec select(t(), stream :: term(), Range.t()) :: [term()]
  def select(%{entries: entries}, stream, numbers) do
    for {_, _, ^stream, number, message} <- :queue.to_list(entries),
        number in numbers,
        do: message
  end

  @doc "Drops the messages beyond the limit, and those that were added before `oldest`."
  @spec expire(t(), oldest :: integer() | nil) :: t()
  def expire(%{entries: entries, bytes: bytes} = buffer, oldest) do
    case :queue.out(entries) do
      {{:value, {time, size, _, _, _}}, rest}
      when bytes > @max_bytes or (is_integer(oldest) and time < oldest) ->
        expire(%{buffer | entries: rest, bytes: bytes - size}, oldest)

      _ ->
        buffer
    end
  end
end
