# SPDX-License-Identifier: Apache-2.0
defmodule Repo do
  @moduledoc "A stand-in for a Repo. Each statement has a connection of its own to `Postgres`."

  defmodule Error do
    defexception [:message, :postgres]
  end

  @codes %{
    "23505" => :unique_violation,
    "40001" => :serialization_failure,
    "42703" => :undefined_column,
    "42P01" => :undefined_table
  }

  def __adapter__, do: Ecto.Adapters.Postgres

  def config, do: Application.get_env(:shop, Repo, [])

  def query(statement, parameters \\ []), do: connect(&execute(&1, statement, parameters))

  @doc "Runs a statement in a transaction, which holds its locks until `meanwhile` has returned."
  def while_uncommitted(statement, meanwhile) do
    connect(fn connection ->
      {:ok, [_begin, _result]} = pgsql(:squery, [connection, "BEGIN; #{statement}"])
      meanwhile.()
    end)
  end

  defp connect(function) do
    port = String.to_integer(System.fetch_env!("PGPORT"))
    address = [host: ~c"127.0.0.1", port: port, user: ~c"shop", database: ~c"postgres"]

    case pgsql(:connect, [[as_binary: true] ++ address]) do
      {:ok, connection} ->
        result = function.(connection)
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
    with {:ok, _, types, _} <- pgsql(:prepare, [connection, "", statement]),
         parameters = Enum.zip_with(types, parameters, &encode/2),
         {:ok, {_command, rows}} <- run_prepared(connection, parameters) do
      {:ok, %{rows: to_values(rows)}}
    else
      {:error, fields} ->
        message = fields[:message]
        postgres = %{code: @codes[fields[:code]], pg_code: fields[:code], message: message}
        {:error, %Error{message: message, postgres: postgres}}
    end
  end

  # `:pgsql.execute/3` gives up after 5 s, which a row of megabytes can take on a busy machine.
  defp run_prepared(connection, parameters) do
    :gen_server.call(connection, {:execute, {"", parameters}}, :infinity)
  end

  # The driver sends a charlist as text, and knows no arrays.
  defp encode(type, values) when is_list(values) do
    ~c"{#{Enum.map_join(values, ",", &quote_element(type, &1))}}"
  end

  defp encode(_type, nil), do: :null
  defp encode(_type, value), do: value

  defp quote_element(_type, nil), do: "NULL"
  defp quote_element(type, value), do: ~s("#{escape(to_text(type, value))}")

  defp to_text(:_text, text), do: text
  defp to_text(:_int8, integer), do: Integer.to_string(integer)
  defp to_text(:_uuid, bytes), do: Base.encode16(bytes)
  defp to_text(:_bytea, bytes), do: "\\x" <> Base.encode16(bytes)

  defp escape(text), do: String.replace(text, ["\\", ~s(")], &("\\" <> &1))

  # The driver is no dependency, and the other tests compile without it.
  defp pgsql(function, arguments), do: apply(:pgsql, function, arguments)

  defp to_values([row | rows]) when is_list(row) do
    [Enum.map(row, &decode/1) | to_values(rows)]
  end

  defp to_values(_none), do: []

  defp decode({:int8, digits}), do: String.to_integer(digits)
  defp decode({:bool, flag}), do: flag == "1"
  defp decode({_type, value}), do: value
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
