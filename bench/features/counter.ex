# SPDX-License-Identifier: Apache-2.0
defmodule Bench.Counter do
  @moduledoc "The entity of the calls from Elixir."
  use BarrelP2P.Entity, store: :memory

  @impl true
  def init(_key, _saved), do: {:ok, nil}

  @impl true
  def handle_call({:echo, term}, _from, state), do: {:reply, term, state}
end
