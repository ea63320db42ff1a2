# SPDX-License-Identifier: Apache-2.0
#
# Compares a call that changes nothing with a SELECT of the same row through the same Repo. The two
# alternate, and each caller has a key of its own.
defmodule Cost do
  @rounds 21
  @reads_per_round 960
  @select "SELECT state, version FROM barrel_p2p_entities WHERE name = $1 AND key = $2"

  @doc "Returns the statements for each confirmed read."
  def compare(callers, statements) do
    for key <- 1..callers, do: {:ok, _} = Shop.Cart.attempt(key, {:add, :tea})
    rounds = for round <- 1..@rounds, do: run_round(round, callers, statements)
    ratios = Enum.sort(for {{entity, _}, {select, _}} <- rounds, do: entity / select)
    per_read = median(for {{_, count}, _} <- rounds, do: count / @reads_per_round)
    [low, middle, high] = for part <- 1..3, do: Enum.at(ratios, div(part * @rounds, 4))

    IO.puts(
      "result: #{callers} callers: a confirmed read takes #{Float.round(middle, 2)} times as long " <>
        "as a SELECT (quartiles #{Float.round(low, 2)} and #{Float.round(high, 2)}), " <>
        "and #{Float.round(per_read, 2)} statements"
    )

    per_read
  end

  defp run_round(round, callers, statements) do
    order = if rem(round, 2) == 0, do: [:entity, :select], else: [:select, :entity]
    results = Map.new(order, &{&1, measure(&1, callers, statements)})
    {results.entity, results.select}
  end

  defp measure(kind, callers, statements) do
    :counters.put(statements, 1, 0)
    work = fn key -> for _ <- 1..div(@reads_per_round, callers), do: read(kind, key) end
    start = fn -> for key <- 1..callers, do: Task.async(fn -> work.(key) end) end
    {time, _} = :timer.tc(fn -> Task.await_many(start.(), :infinity) end)
    {time, :counters.get(statements, 1)}
  end

  defp read(:entity, key), do: {:ok, [_ | _]} = Shop.Cart.attempt(key, :items)
  defp read(:select, key), do: %{num_rows: 1} = Shop.Repo.query!(@select, [":carts", "#{key}"])

  defp median(values), do: Enum.at(Enum.sort(values), div(length(values), 2))

  def count(_event, _measurements, _metadata, statements), do: :counters.add(statements, 1, 1)
end

:ok = Shop.start_repo()
Shop.migrate(:up)
:ok = Shop.start_carts()
statements = :counters.new(1, [])
:ok = :telemetry.attach(:cost, [:shop, :repo, :query], &Cost.count/4, statements)
1.0 = Cost.compare(1, statements)
true = Cost.compare(48, statements) < 0.5
