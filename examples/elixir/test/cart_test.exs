# SPDX-License-Identifier: Apache-2.0
defmodule MyApp.CartTest do
  use ExUnit.Case
  alias MyApp.{Cart, Orders, Prices}

  test "a checkout publishes the sum of the items that have a price" do
    :ok = Orders.subscribe()
    :ok = Prices.put("tea", 450)
    {:ok, cart} = Cart.open("ada")
    assert Cart.open("ada") == {:error, {:already_started, cart}}

    assert Cart.add("ada", "tea") == :ok
    assert Cart.add("ada", "tea") == :ok
    assert Cart.add("ada", "gold") == {:error, :no_price}
    assert Cart.checkout("ada") == {:ok, 900}
    assert_receive {:order, "ada", 900}
  end
end
