# SPDX-License-Identifier: Apache-2.0
defmodule Game do
  @moduledoc "Ends its turn at a time, and reports that to the process in its state."
  use BarrelP2P.Entity, name: :games, store: {BarrelP2P.EctoStore, Repo}, partitions: 4

  @impl true
  def init(_game, :new), do: {:ok, %{turn_ends: :never}}
  def init(_game, {:saved, game}), do: {:ok, game}

  @impl true
  def handle_call({:begin, turn}, _from, _game), do: {:reply, :ok, turn}

  @impl true
  def wake_at(_game, %{turn_ends: time}), do: time

  @impl true
  def handle_wake(game) do
    send(game.observer, {:turn_ended, game.turn_ends, System.os_time(:millisecond)})
    {:noreply, %{turn_ends: :never}}
  end
end
