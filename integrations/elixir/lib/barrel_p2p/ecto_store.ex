# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.EctoStore do
  @moduledoc """
  Keeps the states of entities in PostgreSQL, through the Repo of your application.

      defmodule MyApp.Cart do
        use BarrelP2P.Entity, name: :carts, store: {BarrelP2P.EctoStore, MyApp.Repo}
      end

  For a table in another schema, write `{BarrelP2P.EctoStore, repo: MyApp.Repo, prefix: "shop"}`.

  `BarrelP2P.EctoStore.Migration` creates the table. Its rows are kept apart by the `name` of
  their entities, so never change that name. Start the Repo before the entities.

  Each write compares the version of its row (optimistic locking), and a call that changes nothing
  reads that version. So no reply is out of date, and no acknowledged update is lost, while both
  sides of a netsplit run a key. Keys that wait together share a statement. The store uses no
  transaction, session setting or named statement, and therefore works behind PgBouncer.

  `BarrelP2P.EctoStore.Key` describes the keys that it accepts.
  """

  @behaviour :barrel_p2p_entity_store

  alias BarrelP2P.EctoStore.{Key, Lister, Reader, Table, Writer}

  @opaque t :: Table.t()

  # Together they fit an entry of PostgreSQL's index, which has 2704 bytes.
  @max_name_bytes 500
  @max_key_bytes 2000

  @impl true
  @spec for_entities(module() | [repo: module(), prefix: String.t() | nil], term()) :: t()
  def for_entities(options, name) when is_list(options) do
    options = Keyword.validate!(options, [:repo, :prefix])

    case Key.encode(name, @max_name_bytes) do
      {:ok, encoded} ->
        Table.new(options[:repo], options[:prefix], encoded)

      {:error, {_reason, text}} ->
        raise ArgumentError, "cannot store entities with the name #{inspect(name)}: #{text}"
    end
  end

  def for_entities(repo, name), do: for_entities([repo: repo], name)

  @impl true
  @spec load(t(), term()) :: {:ok, term(), binary()} | :not_found | {:error, term()}
  def load(table, key) do
    with {:ok, encoded} <- Key.encode(key, @max_key_bytes),
         {:ok, bytes, version} <- Reader.load(table, encoded) do
      {:ok, :erlang.binary_to_term(bytes), version}
    end
  end

  @impl true
  @spec read_version(t(), term()) :: {:ok, binary() | :undefined} | {:error, term()}
  def read_version(table, key) do
    with {:ok, encoded} <- Key.encode(key, @max_key_bytes) do
      Reader.read_version(table, encoded)
    end
  end

  @impl true
  @spec save(t(), term(), term(), binary() | :undefined) :: {:ok, binary()} | {:error, term()}
  def save(table, key, saved, :undefined) do
    write(table, key, {:insert, :erlang.term_to_binary(saved)})
  end

  def save(table, key, saved, version) do
    write(table, key, {:update, version, :erlang.term_to_binary(saved)})
  end

  @impl true
  @spec save(t(), term(), term(), binary() | :undefined, non_neg_integer() | :never) ::
          {:ok, binary()} | {:error, term()}
  def save(table, key, saved, :undefined, time) do
    write(table, key, {:timed_insert, :erlang.term_to_binary(saved), to_column(time)})
  end

  def save(table, key, saved, version, time) do
    write(table, key, {:timed_update, version, :erlang.term_to_binary(saved), to_column(time)})
  end

  defp to_column(:never), do: nil
  defp to_column(time), do: time

  @impl true
  @spec delete(t(), term(), binary()) :: :ok | {:error, term()}
  def delete(table, key, version) do
    with {:ok, _version} <- write(table, key, {:delete, version}), do: :ok
  end

  @impl true
  defdelegate list_keys(table, cursor, limit), to: Lister

  @impl true
  defdelegate list_wakes(table, until, cursor), to: Lister

  @doc false
  defdelegate list_without_time(table, cursor), to: Lister

  # In the sandbox, a process without a caller sees the rows of no test.
  @doc false
  @spec is_isolated(t()) :: boolean()
  def is_isolated(table), do: table.sandbox?

  # An outage fails all keys at once, and their crash reports would fill the log with states.
  @doc false
  @spec is_explained(term()) :: true
  def is_explained(_reason), do: true

  # So a cast that meets a conflict runs again, and is not lost.
  @doc false
  @spec is_conflict_certain() :: true
  def is_conflict_certain, do: true

  defp write(table, key, change) do
    with {:ok, encoded} <- Key.encode(key, @max_key_bytes) do
      Writer.write(table, encoded, change)
    end
  end
end
