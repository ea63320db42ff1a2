# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.EctoStore.Table do
  @moduledoc false
  # Where the rows of one kind of entities are, and how a statement reaches them.

  @compile {:no_warn_undefined, Ecto.Adapters.SQL}

  alias BarrelP2P.EctoStore.{Batcher, Limiter}

  @enforce_keys [:repo, :batcher, :sql_name, :entities, :pool_size, :timeout, :sandbox?]
  defstruct @enforce_keys

  @type t :: %__MODULE__{
          repo: module(),
          batcher: atom(),
          sql_name: String.t(),
          entities: String.t(),
          pool_size: pos_integer(),
          timeout: timeout(),
          sandbox?: boolean()
        }
  @type statement :: {sql :: String.t(), parameters :: list()}
  @type error :: {:error, {:database, String.t()}}

  # PostgreSQL cuts a longer name in silence.
  @max_prefix_bytes 63
  # After the restart of a pooler each connection of the pool fails once. A new one may fail too.
  @extra_repeats 3
  # Ecto would log each state, and Postgrex would repeat a statement without saying so.
  @options [log: false, checkout_retries: 0]

  @doc "Runs in the process that starts the entities. `entities` is the text of their name."
  @spec new(term(), term(), String.t()) :: t()
  def new(repo, prefix, entities) do
    check_repo(repo)
    config = repo.config()

    %__MODULE__{
      repo: repo,
      batcher: Module.concat(Batcher, repo),
      sql_name: sql_name(prefix),
      entities: entities,
      pool_size: Keyword.get(config, :pool_size, 10),
      timeout: Keyword.get(config, :timeout, 15_000),
      sandbox?: config[:pool] in [Ecto.Adapters.SQL.Sandbox, DBConnection.Ownership]
    }
  end

  defp check_repo(repo) do
    cond do
      not (is_atom(repo) and Code.ensure_loaded?(repo) and
               function_exported?(repo, :__adapter__, 0)) ->
        raise ArgumentError,
              "expected the module of a Repo, as in store: {BarrelP2P.EctoStore, MyApp.Repo}"

      repo.__adapter__() != Ecto.Adapters.Postgres ->
        raise ArgumentError,
              "BarrelP2P.EctoStore needs PostgreSQL, but #{inspect(repo)} has the adapter " <>
                "#{inspect(repo.__adapter__())}; for another database, write a module with " <>
                "the behaviour :barrel_p2p_entity_store"

      true ->
        :ok
    end
  end

  @doc "Returns the name of the table in SQL. Without a prefix, the search path finds it."
  @spec sql_name(term()) :: String.t()
  def sql_name(nil), do: "barrel_p2p_entities"
  def sql_name(prefix) when is_atom(prefix), do: sql_name(Atom.to_string(prefix))

  def sql_name(prefix) do
    if is_binary(prefix) and byte_size(prefix) in 1..@max_prefix_bytes and
         String.printable?(prefix) do
      ~s("#{String.replace(prefix, ~s("), ~s(""))}".barrel_p2p_entities)
    else
      raise ArgumentError,
            "expected the prefix to be the name of a schema, of up to #{@max_prefix_bytes} " <>
              "bytes, but got #{inspect(prefix)}"
    end
  end

  @doc "Runs a function that sends statements, when a connection of the pool is free for it."
  @spec in_turn(t(), function()) :: term()
  def in_turn(table, function), do: Limiter.run(table.repo, table.pool_size, function)

  @doc "Like `execute/2`, for a statement whose repetition needs no care."
  @spec query(t(), statement()) :: {:ok, [list()]} | error()
  def query(table, statement) do
    {result, _unanswered} = execute(table, statement)
    result
  end

  @doc """
  Sends a statement, and again if its connection breaks. Also returns the number of sends without
  an answer. Each of those may have taken effect, or may still do so.
  """
  @spec execute(t(), statement()) :: {{:ok, [list()]} | error(), non_neg_integer()}
  def execute(table, statement) do
    send = fn -> send_once(table, statement) end
    repeat(table, send, now_ms(), table.pool_size + @extra_repeats, 0)
  end

  @doc """
  Like `execute/2`, for a statement whose parts the caller can send again. A failure is a result
  without rows, unless the time is over or the pool has no connection.
  """
  @spec execute_once(t(), statement()) :: {{:ok, [list()]} | error(), 0..1}
  def execute_once(table, statement) do
    began = now_ms()

    case send_once(table, statement) do
      {:ok, rows} ->
        {{:ok, rows}, 0}

      {failure, message} ->
        if failure != :unsent and now_ms() - began < table.timeout do
          {{:ok, []}, count_unanswered(failure)}
        else
          {{:error, {:database, message}}, count_unanswered(failure)}
        end
    end
  end

  defp repeat(table, send, began, repeats, unanswered) do
    case send.() do
      {:ok, rows} ->
        {{:ok, rows}, unanswered}

      {failure, message} ->
        unanswered = unanswered + count_unanswered(failure)

        if failure in [:broken, :overtaken] and repeats > 0 and now_ms() - began < table.timeout do
          repeat(table, send, began, repeats - 1, unanswered)
        else
          {{:error, {:database, message}}, unanswered}
        end
    end
  end

  defp count_unanswered(failure) when failure in [:broken, :crashed], do: 1
  defp count_unanswered(_failure), do: 0

  # `Repo.query` would follow a `put_dynamic_repo` in a callback, and save to another database.
  defp send_once(table, {sql, parameters}) do
    case Ecto.Adapters.SQL.query(table.repo, sql, parameters, @options) do
      {:ok, %{rows: rows}} -> {:ok, rows}
      # The receipt of a write exists, so the statement has changed no row.
      {:error, %{postgres: %{code: :unique_violation}}} -> {:ok, []}
      {:error, exception} -> {classify(exception), explain(table, exception)}
    end
  rescue
    # Ecto raises if the Repo does not run, or if its sandbox has no connection for this process.
    exception -> {:crashed, explain(table, exception)}
  catch
    :exit, reason -> {:crashed, inspect(:barrel_p2p_redact.term(reason))}
  end

  # A stricter isolation level than the default reports a concurrent statement in this way.
  defp classify(%{postgres: %{code: :serialization_failure}}), do: :overtaken
  # The server or a pooler has ended the connection, perhaps after the commit.
  defp classify(%{postgres: %{pg_code: "08" <> _}}), do: :broken
  defp classify(%{postgres: %{pg_code: "57P" <> _}}), do: :broken
  defp classify(%{postgres: %{pg_code: _}}), do: :refused
  defp classify(%{reason: :queue_timeout}), do: :unsent
  defp classify(_exception), do: :broken

  defp explain(table, %{postgres: %{code: :undefined_table}}) do
    "the table #{table.sql_name} does not exist; add a migration that calls " <>
      "BarrelP2P.EctoStore.Migration.up(), and run it with the prefix of the store"
  end

  defp explain(table, %{postgres: %{code: :undefined_column}}) do
    "the table #{table.sql_name} lacks the columns for wake_at; add a migration that calls " <>
      "BarrelP2P.EctoStore.Migration.up(version: 2), and run it with the prefix of the store"
  end

  # These texts are logged. The detail of an error of PostgreSQL can quote the row, and other
  # exceptions can quote the parameters.
  defp explain(_table, %{postgres: %{pg_code: pg_code, code: code, message: message}}) do
    "ERROR #{pg_code} (#{code}) #{message}"
  end

  defp explain(_table, %module{} = exception)
       when module in [DBConnection.ConnectionError, DBConnection.OwnershipError, RuntimeError] do
    Exception.message(exception)
  end

  defp explain(_table, exception), do: inspect(:barrel_p2p_redact.term(exception))

  defp now_ms, do: System.monotonic_time(:millisecond)
end
