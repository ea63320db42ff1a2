# SPDX-License-Identifier: Apache-2.0
#
# What BarrelP2P.EctoStore uses of Ecto. The nodes of a history run that store unchanged, and these
# modules pass its statements to `shop_driver`.

defmodule Shop.Repo do
  def config, do: [pool_size: 10]
  def __adapter__, do: Ecto.Adapters.Postgres
end

defmodule DBConnection.ConnectionError do
  defexception [:message]
end

defmodule Ecto.Adapters.SQL do
  def query(Shop.Repo, statement, parameters, _options) do
    case :shop_driver.query(statement, parameters) do
      {:ok, rows} -> {:ok, %{rows: rows, num_rows: length(rows)}}
      {:error, message} -> {:error, %DBConnection.ConnectionError{message: message}}
    end
  end
end
