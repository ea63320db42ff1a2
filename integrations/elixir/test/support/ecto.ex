# SPDX-License-Identifier: Apache-2.0
defmodule Repo do
  @moduledoc "A stand-in for a Repo. Each statement has a connection of its own to `Postgres`."

  defmodule Error do
    defexception [:message, :postgres]
  end

  @codes %{"40001" => :serialization_failure, "42P01" => :undefined_table}

  def config, do: []

  def query(statement, parameters \\ []) do
    port = String.to_integer(System.fetch_env!("PGPORT"))
    address = [host: ~c"127.0.0.1", port: port, user: ~c"shop", database: ~c"postgres"]

    case pgsql(:connect, [[as_binary: true] ++ address]) do
      {:ok, connection} ->
        result = execute(connection, statement, parameters)
        :ok = pgsql(:terminate, [connection])
        result

      {:error, reason} ->
        {:error, %Error{message: "cannot connect: #{inspect(reason)}"}}
    end
  end

  defp execute(connection, statement, parameters) do
    with {:ok, _, _, _} <- pgsql(:prepare, [connection, "", statement]),
         {:ok, {_command, rows}} <- pgsql(:execute, [connection, "", parameters]) do
      {:ok, %{rows: to_values(rows)}}
    else
      {:error, fields} ->
        {:error, %Error{message: fields[:message], postgres: %{code: @codes[fields[:code]]}}}
    end
  end

  # The driver is no dependency, and the other tests compile without it.
  defp pgsql(function, arguments), do: apply(:pgsql, function, arguments)

  defp to_values([row | rows]) when is_list(row) do
    [Enum.map(row, fn {_type, value} -> value end) | to_values(rows)]
  end

  defp to_values(_none), do: []
end

defmodule Ecto.Adapters.SQL do
  @moduledoc "A stand-in."
  def query(repo, statement, parameters, _options), do: repo.query(statement, parameters)
end

defmodule Ecto.Migration do
  @moduledoc "A stand-in."
  def execute(statement) do
    {:ok, _} = Repo.query(statement)
    :ok
  end
end
