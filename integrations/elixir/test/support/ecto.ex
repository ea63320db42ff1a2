# SPDX-License-Identifier: Apache-2.0
defmodule Repo do
  @moduledoc "A stand-in for a Repo. Each statement has a connection of its own to `Postgres`."

  defmodule Error do
    defexception [:message, :postgres]
  end

  @codes %{
    "23505" => :unique_violation,
    "40001" => :serialization_failure,
    "42P01" => :undefined_table
  }

  def __adapter__, do: Ecto.Adapters.Postgres

  def config, do: Application.get_env(:shop, Repo, [])

  def query(statement, parameters \\ []) do
    port = String.to_integer(System.fetch_env!("PGPORT"))
    address = [host: ~c"127.0.0.1", port: port, user: ~c"shop", database: ~c"postgres"]

    case pgsql(:connect, [[as_binary: true] ++ address]) do
      {:ok, connection} ->
        result = execute(connection, statement, Enum.map(parameters, &encode/1))
        :ok = close(connection)
        result

      {:error, reason} ->
        {:error, %Error{message: "cannot connect: #{inspect(reason)}"}}
    end
  end

  # The driver exits if the server closes the socket before it does.
  defp close(connection) do
    pgsql(:terminate, [connection])
  catch
    :exit, {:tcp_close, _call} -> :ok
  end

  defp execute(connection, statement, parameters) do
    with {:ok, _, _, _} <- pgsql(:prepare, [connection, "", statement]),
         {:ok, {_command, rows}} <- run_prepared(connection, parameters) do
      {:ok, %{rows: to_values(rows)}}
    else
      {:error, fields} ->
        postgres = %{code: @codes[fields[:code]], pg_code: fields[:code]}
        {:error, %Error{message: fields[:message], postgres: postgres}}
    end
  end

  # `:pgsql.execute/3` gives up after 5 s, which a row of megabytes can take on a busy machine.
  defp run_prepared(connection, parameters) do
    :gen_server.call(connection, {:execute, {"", parameters}}, :infinity)
  end

  # The driver sends a charlist as text, and knows no arrays.
  defp encode(texts) when is_list(texts) do
    quoted = for text <- texts, do: ~s("#{String.replace(text, ["\\", ~s(")], &("\\" <> &1))}")
    ~c"{#{Enum.join(quoted, ",")}}"
  end

  defp encode(other), do: other

  # The driver is no dependency, and the other tests compile without it.
  defp pgsql(function, arguments), do: apply(:pgsql, function, arguments)

  defp to_values([row | rows]) when is_list(row) do
    [Enum.map(row, fn {_type, value} -> value end) | to_values(rows)]
  end

  defp to_values(_none), do: []
end

defmodule Ecto.Adapters.SQL do
  @moduledoc "A stand-in. A test can put a network between the store and the database."

  def query(repo, statement, parameters, _options) do
    network = Application.get_env(:shop, :network, fn send -> send.() end)
    network.(fn -> repo.query(statement, parameters) end)
  end
end

defmodule Ecto.Migration do
  @moduledoc "A stand-in."
  def prefix, do: Process.get(:prefix)

  def execute(statement) do
    {:ok, _} = Repo.query(statement)
    :ok
  end
end
