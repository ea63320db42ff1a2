# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.EctoStore.LimiterTest do
  use ExUnit.Case, async: true
  alias BarrelP2P.EctoStore.Limiter

  test "a burst runs within the limit, and all of it runs" do
    running = :atomics.new(1, [])

    work = fn ->
      count = :atomics.add_get(running, 1, 1)
      :erlang.yield()
      :atomics.sub(running, 1, 1)
      count
    end

    tasks = for _ <- 1..2000, do: Task.async(fn -> Limiter.run(Burst, 3, work) end)
    assert Enum.max(Task.await_many(tasks, 60_000)) in 1..3
  end

  test "a holder that is killed or raises frees its place" do
    test = self()

    hold = fn ->
      send(test, :holding)
      Process.sleep(:infinity)
    end

    holder = spawn(fn -> Limiter.run(Killed, 1, hold) end)
    assert_receive :holding
    Process.exit(holder, :kill)
    assert_raise RuntimeError, fn -> Limiter.run(Killed, 1, fn -> raise "failed" end) end
    assert Limiter.run(Killed, 1, fn -> :done end) == :done
  end
end
