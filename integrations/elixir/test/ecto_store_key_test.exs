# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.EctoStore.KeyTest do
  use ExUnit.Case, async: true
  alias BarrelP2P.EctoStore.Key

  test "the stored format is fixed" do
    for {term, text} <- [
          {-42, "-42"},
          {"ada@example.com", ~s("ada@example.com")},
          {<<0, ?", ?%, 255>>, ~s("%00%22%25%FF")},
          {MyApp.Cart, ":Elixir.MyApp.Cart"},
          {:"é,", ":%C3%A9%2C"},
          {{:shop, [1, {}]}, "{:shop,[1,{}]}"},
          {%{2 => nil, 10 => true}, "%{10=>:true,2=>:nil}"}
        ] do
      assert Key.encode(term, 100) == {:ok, text}
      assert Key.decode(text) == term
    end
  end

  test "different terms have different texts" do
    leaves = [1, "1", :"1", "", :"", ~s(","), :",", :":", :"=>", "%22", ~s("), [], {}, %{}]
    pairs = for a <- leaves, b <- leaves, term <- [{a, b}, [a, b], %{a => b}, {{a}, b}], do: term
    terms = leaves ++ pairs
    assert length(Enum.uniq_by(terms, &Key.encode(&1, 100))) == length(terms)
    for term <- terms, do: assert(Key.decode(elem(Key.encode(term, 100), 1)) == term)
  end

  test "other terms and long ones are refused" do
    for term <- [1.0, self(), make_ref(), [1 | 2], {<<1::3>>}, String.duplicate("a", 99)] do
      assert {:error, {:unsupported_key, _}} = Key.encode(term, 100)
    end
  end
end
