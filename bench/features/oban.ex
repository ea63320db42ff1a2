# SPDX-License-Identifier: Apache-2.0
defmodule Bench.ObanTables do
  @moduledoc false
  use Ecto.Migration

  def up, do: Oban.Migration.up()
end

defmodule Bench.Worker do
  @moduledoc "Runs the job of the benchmark in Oban."
  use Oban.Worker

  @compile {:no_warn_undefined, [:barrel_p2p_bench_feature_jobs, :barrel_p2p_bench_libraries]}

  @spec start([node()]) :: :ok
  def start(nodes) do
    :ok = Bench.Repo.migrate(2, Bench.ObanTables)
    start_application = fn -> {:ok, _} = Application.ensure_all_started(:oban) end
    :ok = :barrel_p2p_bench_libraries.on_each(nodes, start_application)
    child = Oban.child_spec(repo: Bench.Repo, queues: [default: 10])
    :barrel_p2p_bench_libraries.start_child(nodes, child)
  end

  @spec add(integer(), map()) :: :ok
  def add(key, payload) do
    Oban.insert!(new(Map.put(payload, "key", key)))
    :ok
  end

  @impl true
  def perform(%Oban.Job{args: %{"key" => key} = payload} = job) do
    :barrel_p2p_bench_feature_jobs.run_job(key, payload, job)
  end
end
