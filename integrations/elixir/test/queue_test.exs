# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.QueueTest do
  use ExUnit.Case
  import ExUnit.CaptureLog

  @account %Account{name: "ada", password: "secret"}
  @worker [queue: :accounts, run: {__MODULE__, :run}, max_attempts: 1]

  def run({:match, _}, account, _), do: {:ok, _} = Function.identity({:error, account})
  def run(:quote, _, _), do: raise("it’s gone")
  def run({:clause, _}, account, _), do: String.trim(account)
  def run({:error, _}, account, _), do: {:error, account}
  def run({:result, _}, account, _), do: account
  def run({:throw, _}, account, _), do: throw(account)
  def run({:signal, _}, account, _), do: Process.exit(self(), account)
  def run({:cancel, _}, account, _), do: {:cancel, account}
  def run({:broken, _}, account, _), do: {:error, %Account.Broken{password: account.password}}

  def log(%{meta: %{crash_reason: reason}}, %{config: test}), do: send(test, {:crash, reason})
  def log(_event, _config), do: :ok

  setup do
    :ok = :logger.add_handler(:queue_test, __MODULE__, %{config: self()})

    on_exit(fn ->
      :ok = :logger.remove_handler(:queue_test)

      for job <- :barrel_p2p_queue.list(:accounts),
          do: :barrel_p2p_queue.cancel(:accounts, job.key)
    end)
  end

  defp set_development do
    Application.put_env(:barrel_p2p, :mode, :development)
    on_exit(fn -> Application.delete_env(:barrel_p2p, :mode) end)
  end

  @tag :capture_log
  test "in development the logger gets the exception and its stack, as from a task" do
    set_development()
    :ok = :barrel_p2p_queue.add(:accounts, {:match, 1}, @account)
    assert {:ok, [{_, {:failed, text}}]} = :barrel_p2p_queue.run_now(@worker)
    assert text =~ inspect(@account)
    assert_received {:crash, {%MatchError{term: {:error, @account}}, [{__MODULE__, :run, 3, _}]}}
  end

  test "the log has the class and the function of an exception, without its message" do
    :ok = :barrel_p2p_queue.add(:accounts, :quote, nil)
    log = capture_log(fn -> :barrel_p2p_queue.run_now(@worker) end)
    assert log =~ "RuntimeError"
    assert log =~ "queue_test.exs"
    refute log =~ "gone"
  end

  test "in development an exception is logged as Elixir prints it" do
    set_development()
    :ok = :barrel_p2p_queue.add(:accounts, :quote, nil)
    log = capture_log(fn -> :barrel_p2p_queue.run_now(@worker) end)
    assert log =~ "** (RuntimeError) it’s gone"
    assert log =~ "QueueTest.run/3"
  end

  test "a job can be due at a DateTime" do
    :ok = :barrel_p2p_queue.add(:accounts, :later, nil, at: ~U[2100-01-01 00:00:00.250Z])
    assert [%{at: 4_102_444_800_250}] = :barrel_p2p_queue.list(:accounts)
  end

  test "no text has a field that a struct hides from Inspect" do
    failures = [:match, :clause, :error, :result, :throw, :signal, :broken]

    for way <- [:cancel | failures],
        do: :barrel_p2p_queue.add(:accounts, {way, @account}, @account)

    log =
      capture_log(fn ->
        start_supervised!({:barrel_p2p_queue, @worker})
        for _ <- failures, do: assert_receive({:crash, _})
        stop_supervised!({:barrel_p2p_queue, :accounts})
        # This waits until the results of the worker are stored.
        {:ok, _} = :barrel_p2p_queue.run_now(@worker)
      end)

    errors = Enum.map(:barrel_p2p_queue.list(:accounts), & &1.last_error)
    assert length(errors) == length(failures)
    {:slow, list_jobs} = :barrel_p2p_admin_commands.run(~c"jobs", [], 1000)
    reminders = :barrel_p2p_admin_commands.run(~c"reminders", [], 1000)
    facts = :barrel_p2p_doctor_queues.facts()
    evaluate = fn -> :barrel_p2p_doctor_queues.findings(facts) end
    findings = :barrel_p2p_redact.with_details(evaluate)

    for output <- [log, list_jobs.(), reminders, findings, errors] do
      assert :erlang.term_to_binary(output) =~ "Account"
      refute :erlang.term_to_binary(output) =~ "secret"
    end
  end
end
