# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.JobResultTest do
  use ExUnit.Case, async: true

  def fail(_key, message, _job), do: raise(message)

  defp reason(message) do
    arguments = [:key, message, %{attempt: 1, fence: 1}]
    {:failed, %{reason: reason}} = :barrel_p2p_job_result.call(:q, {__MODULE__, :fail}, arguments)
    reason
  end

  test "the message of an exception becomes one line of safe text" do
    assert reason("a\r\n  \e[31mb\n\ngrün " <> <<255>> <> " c\n") ==
             ~S"** (RuntimeError) a | \e[31mb | grün \x{FF} c"
  end

  test "a long message is cut between two characters" do
    for start <- ["", "a", "ab", "abc"] do
      reason = reason(start <> String.duplicate("😀", 100_000))
      assert String.length(reason) == 3000
      assert String.ends_with?(reason, "😀")
    end
  end
end
