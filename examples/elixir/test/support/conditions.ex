# SPDX-License-Identifier: Apache-2.0
defmodule MyApp.Conditions do
  @moduledoc "Conditions for `:barrel_p2p_test_cluster.await/4`. Nodes cannot load a test file."

  def price?(item, cents), do: MyApp.Prices.fetch(item) == {:ok, cents}
  def cart?(customer), do: MyApp.Cart.whereis(customer) != nil
  def total?(cents), do: MyApp.Sales.total() == cents

  @doc "Returns whether the singleton runs on one of `nodes`, and is the only subscriber."
  def sales_on?(nodes) do
    pid = MyApp.Sales.whereis()
    MyApp.Orders.subscribers() == [pid] and node(pid) in nodes
  end
end
