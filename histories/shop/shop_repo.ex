# SPDX-License-Identifier: Apache-2.0
#
# What BarrelP2P.EctoStore uses of Ecto. The nodes of a history run that store unchanged, and these
# modules pass its statements to `shop_driver`.

defmodule Shop.Repo do
  def config, do: [pool_size: 10]
  def __adapter__, do: Ecto.Adapters.Postgres
end

defmodule DBConnection.ConnectionError do
  defexception [:message, :reason]
end

defmodule Postgrex.Error do
  defexception [:message, :postgres]
end

defmodule Ecto.Adapters.SQL do
  def query(Shop.Repo, statement, parameters, options) do
    case :shop_driver.query(statement, parameters, Keyword.get(options, :checkout_retries, 3)) do
      {:ok, rows} -> {:ok, %{rows: rows}}
      {:error, reason} -> {:error, to_exception(reason)}
    end
  end

  defp to_exception(:unique_violation) do
    %Postgrex.Error{message: "duplicate key", postgres: %{code: :unique_violation, pg_code: "23505"}}
  end

  defp to_exception(:refused) do
    %DBConnection.ConnectionError{message: "connection not available", reason: :queue_timeout}
  end

  defp to_exception(reason) do
    %DBConnection.ConnectionError{message: "tcp recv: " <> Atom.to_string(reason), reason: :error}
  end
end
