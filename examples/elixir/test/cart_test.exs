# SPDX-License-Identifier: Apache-2.0
defmodule MyApp.CartTest do
  use ExUnit.Case
  alias MyApp.{Cart, Orders, Prices, Report, Sales}

  test "a checkout publishes the sum of the items that have a price, and the report counts it" do
    total = Sales.total() + 900
    :ok = Orders.subscribe()
    :ok = Prices.put("tea", 450)

    assert Cart.add("ada", "tea") == :ok
    assert Cart.add("ada", "tea") == :ok
    assert Cart.add("ada", "gold") == {:error, :no_price}
    assert Cart.checkout("ada") == {:ok, 900}
    assert Cart.checkout("ada") == {:error, :empty}
    assert_receive {:order, "ada", 900}

    :ok = Report.request()
    assert_receive {:report, ^total}
  end
end
