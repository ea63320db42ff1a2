# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.EctoStore do
  @moduledoc """
  Keeps the states of entities in PostgreSQL, through the Repo of your application.

      defmodule MyApp.Cart do
        use BarrelP2P.Entity, name: :carts, store: {BarrelP2P.EctoStore, MyApp.Repo}
      end

  `BarrelP2P.EctoStore.Migration` creates the table. Its rows are kept apart by the `name` of
  their entities, so never change that name. Start the Repo before the entities.

  Each write is one statement that compares the version of the row (optimistic locking). So no
  acknowledged update is lost while both sides of a netsplit run a key. The store uses no
  transaction, session setting or named statement, and therefore works behind PgBouncer.

  `BarrelP2P.EctoStore.Key` describes the keys that it accepts.
  """

  @behaviour :barrel_p2p_entity_store
  @compile {:no_warn_undefined, Ecto.Adapters.SQL}

  alias BarrelP2P.EctoStore.{Key, Limiter}

  @enforce_keys [:repo, :name, :pool_size, :options]
  defstruct @enforce_keys

  @opaque t :: %__MODULE__{
            repo: module(),
            name: String.t(),
            pool_size: pos_integer(),
            options: keyword()
          }

  # Together they fit an entry of PostgreSQL's index, which has 2704 bytes.
  @max_name_bytes 500
  @max_key_bytes 2000

  @select "SELECT state, version FROM barrel_p2p_entities WHERE name = $1 AND key = $2"

  @insert """
  INSERT INTO barrel_p2p_entities (name, key, state) VALUES ($1, $2, $3)
  ON CONFLICT DO NOTHING RETURNING version
  """

  @update """
  UPDATE barrel_p2p_entities SET state = $3, version = DEFAULT
  WHERE name = $1 AND key = $2 AND version = $4 RETURNING version
  """

  @delete """
  DELETE FROM barrel_p2p_entities WHERE name = $1 AND key = $2 AND version = $3 RETURNING version
  """

  @missing_table "the table barrel_p2p_entities does not exist; add a migration that calls " <>
                   "BarrelP2P.EctoStore.Migration.up(), and run it"

  @impl true
  @spec for_entities(module(), term()) :: t()
  def for_entities(repo, name) do
    if not (is_atom(repo) and Code.ensure_loaded?(repo) and function_exported?(repo, :config, 0)) do
      raise ArgumentError,
            "expected the module of a Repo, as in store: {BarrelP2P.EctoStore, MyApp.Repo}"
    end

    case Key.encode(name, @max_name_bytes) do
      {:ok, encoded} ->
        pool_size = Keyword.get(repo.config(), :pool_size, 10)
        # Ecto would log each state.
        options = [log: false] ++ sandbox_options()
        %__MODULE__{repo: repo, name: encoded, pool_size: pool_size, options: options}

      {:error, {_reason, text}} ->
        raise ArgumentError, "cannot store entities with the name #{inspect(name)}: #{text}"
    end
  end

  @impl true
  @spec load(t(), term()) :: {:ok, term(), binary()} | :not_found | {:error, term()}
  def load(store, key) do
    case query(store, @select, key, []) do
      {:ok, [[state, version]]} -> {:ok, :erlang.binary_to_term(state), version}
      {:ok, []} -> :not_found
      {:error, reason} -> {:error, reason}
    end
  end

  @impl true
  @spec save(t(), term(), term(), binary() | :undefined) :: {:ok, binary()} | {:error, term()}
  def save(store, key, saved, :undefined) do
    write(store, @insert, key, [:erlang.term_to_binary(saved)])
  end

  def save(store, key, saved, version) do
    write(store, @update, key, [:erlang.term_to_binary(saved), version])
  end

  @impl true
  @spec delete(t(), term(), binary()) :: :ok | {:error, term()}
  def delete(store, key, version) do
    with {:ok, _version} <- write(store, @delete, key, [version]), do: :ok
  end

  # Entities that a test has started with `start_supervised` use the connection of that test.
  defp sandbox_options do
    case Process.get(:"$callers") do
      [caller | _] -> [caller: caller]
      _ -> []
    end
  end

  defp write(store, statement, key, parameters) do
    case query(store, statement, key, parameters) do
      {:ok, [[version]]} -> {:ok, version}
      {:ok, []} -> {:error, :conflict}
      {:error, reason} -> {:error, reason}
    end
  end

  defp query(store, statement, key, parameters) do
    with {:ok, encoded} <- Key.encode(key, @max_key_bytes) do
      parameters = [store.name, encoded | parameters]
      Limiter.run(store.repo, store.pool_size, fn -> run(store, statement, parameters) end)
    end
  end

  # `Repo.query` would follow a `put_dynamic_repo` in a callback, and save to another database.
  defp run(store, statement, parameters) do
    case Ecto.Adapters.SQL.query(store.repo, statement, parameters, store.options) do
      {:ok, %{rows: rows}} -> {:ok, rows}
      {:error, exception} -> {:error, explain(exception)}
    end
  rescue
    # Ecto raises if the Repo does not run, or if its sandbox has no connection for this process.
    exception -> {:error, explain(exception)}
  end

  # A stricter isolation level than the default reports the other writer in this way.
  defp explain(%{postgres: %{code: :serialization_failure}}), do: :conflict
  defp explain(%{postgres: %{code: :undefined_table}}), do: {:database, @missing_table}
  defp explain(exception), do: {:database, Exception.message(exception)}
end
