# SPDX-License-Identifier: Apache-2.0
defmodule Cart do
  @moduledoc "Keeps its items in PostgreSQL."
  use BarrelP2P.Entity, name: :carts, store: {BarrelP2P.EctoStore, Repo}, partitions: 4

  @doc "Starts the carts on a node of a test cluster."
  def start, do: {:ok, _} = Supervisor.start_child(:kernel_safe_sup, child_spec([]))

  @doc "Returns `:ok`, or the reason of the failure."
  def add(customer, item), do: attempt(customer, {:add, item})

  @doc "Returns the reply, or the reason of the failure."
  def attempt(customer, request) do
    call(customer, request)
  catch
    :exit, {reason, _call} -> reason
  end

  @impl true
  def init(_customer, :new), do: {:ok, []}
  def init(_customer, {:saved, items}), do: {:ok, items}

  @impl true
  def handle_call({:add, item}, _from, items), do: {:reply, :ok, items ++ [item]}
  def handle_call({:remove, item}, _from, items), do: {:reply, :ok, items -- [item]}
  def handle_call(:items, _from, items), do: {:reply, items, items}

  @impl true
  def handle_cast(change, items), do: {:noreply, change.(items)}
end
