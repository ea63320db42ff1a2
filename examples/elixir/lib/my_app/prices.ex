# SPDX-License-Identifier: Apache-2.0
defmodule MyApp.Prices do
  @moduledoc "Prices in cents, in a map that every node keeps on its disk."

  # A node without a name, as in `mix test`, has no data directory.
  def open, do: :barrel_p2p.new_map(:prices, persist: Node.alive?())

  def put(item, cents) when is_integer(cents), do: :barrel_p2p.map_put(:prices, item, cents)

  def fetch(item) do
    with :not_found <- :barrel_p2p.map_get(:prices, item), do: {:error, :no_price}
  end
end
