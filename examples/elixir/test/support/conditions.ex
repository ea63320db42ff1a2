# SPDX-License-Identifier: Apache-2.0
defmodule MyApp.Conditions do
  @moduledoc "Conditions for `:barrel_p2p_test_cluster.await/4`. Nodes cannot load a test file."

  def price?(item, cents), do: MyApp.Prices.fetch(item) == {:ok, cents}

  @doc "Returns whether the carts and the singleton are known to run on `count` nodes."
  def shared_by?(count) do
    owners = :barrel_p2p_shard.owners(MyApp.Cart, "ada", count)
    candidates = Enum.flat_map(:barrel_p2p_leader.list(), & &1.candidates)
    length(owners) == count and length(candidates) == count
  end

  @doc "Returns whether the singleton runs on one of `nodes`."
  def sales_on?(nodes) do
    pid = :barrel_p2p_singleton.whereis(:sales)
    is_pid(pid) and node(pid) in nodes
  end
end
