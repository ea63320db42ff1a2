# SPDX-License-Identifier: Apache-2.0
#
# The samples of docs/concepts/wakes.md and docs/how-to/phoenix.md, as async tests in Ecto's sandbox.
# ecto.sh has compiled them. The entities run before the tests begin, as those of an application do.
ExUnit.start(timeout: 300_000)
alias Ecto.Adapters.SQL.Sandbox

:ok = Shop.start_repo()
Shop.migrate(:up)
:ok = Ecto.Migrator.up(Shop.Repo, 2, MyApp.Repo.Migrations.AddWakes, log: false)
:ok = Ecto.Migrator.down(Shop.Repo, 2, MyApp.Repo.Migrations.AddWakes, log: false)
:ok = Ecto.Migrator.up(Shop.Repo, 2, MyApp.Repo.Migrations.AddWakes, log: false)
:ok = Shop.stop_repo()
:ok = Shop.start_repo(pool: Sandbox)
:ok = Sandbox.mode(Shop.Repo, :manual)

Application.put_env(:barrel_p2p, :mode, :development)
{:ok, _} = Application.ensure_all_started(:barrel_p2p)
kinds = Enum.filter([MyApp.Game, MyApp.Session, MyApp.Board], &Code.ensure_loaded?/1)
children = for kind <- kinds, do: {kind, store: {BarrelP2P.EctoStore, Shop.Repo}}
{:ok, supervisor} = Supervisor.start_link(children, strategy: :one_for_one)
# The tests run after the process of this script has ended.
Process.unlink(supervisor)

defmodule SandboxCase do
  use ExUnit.CaseTemplate

  setup do
    owner = Sandbox.start_owner!(Shop.Repo)
    on_exit(fn -> Sandbox.stop_owner(owner) end)
    %{key: System.unique_integer([:positive])}
  end
end

for number <- 1..4 do
  defmodule Module.concat(GameTest, "#{number}") do
    use SandboxCase, async: true

    test "a turn ends at its wake", %{key: key} do
      :ok = MyApp.Game.call(key, {:begin_game, [:ada, :bob]})
      :ok = :barrel_p2p_entity.wake(:games, key)
      assert MyApp.Game.call(key, :whose_turn) == :bob
      assert :barrel_p2p_entity.stored_keys(:games) == {:ok, [key]}
      :ok = MyApp.Game.delete(key)
    end

    test "tasks that share a save use the connection of their test", %{key: key} do
      tasks = for _ <- 1..50, do: Task.async(fn -> MyApp.Session.call(key, :visit) end)
      assert Enum.sort(Task.await_many(tasks, :infinity)) == Enum.to_list(0..49)
      assert :barrel_p2p_entity.stored_keys(:sessions) == {:ok, [key]}
      :ok = :barrel_p2p_entity.wake(:sessions, key)
      assert :barrel_p2p_entity.stored_keys(:sessions) == {:ok, []}
    end
  end
end

defmodule SpanTest do
  use SandboxCase, async: true

  def forward(event, _measurements, %{key: key}, test), do: send(test, {event, key, Logger.metadata()})

  test "a save is a span in the process of its key", %{key: key} do
    event = [:barrel_p2p, :entity, :save, :stop]
    :ok = :telemetry.attach(__MODULE__, event, &__MODULE__.forward/4, self())
    0 = MyApp.Session.call(key, :visit)
    assert_receive {^event, ^key, metadata}
    assert Enum.sort(metadata) == [entities: :sessions, key: key]
  end
end

if Code.ensure_loaded?(MyApp.ImportCard) do
  defmodule BoardTest do
    use SandboxCase, async: true

    test "an Oban job adds a card, and the broadcast follows", %{key: key} do
      {:ok, _} = Application.ensure_all_started(:phoenix_pubsub)
      start_supervised!({Phoenix.PubSub, name: MyApp.PubSub})
      :ok = Phoenix.PubSub.subscribe(MyApp.PubSub, "board:#{key}")
      job = %{board: key, title: "tea"}
      assert Oban.Testing.perform_job(MyApp.ImportCard, job, repo: Shop.Repo) == :ok
      assert_receive {:added, %{title: "tea"}}, 30_000
    end
  end
end
