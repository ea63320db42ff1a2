# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.PrivacyTest do
  use ExUnit.Case
  import ExUnit.CaptureLog

  @account %Account{name: "marked-name", password: "marked-password"}

  defmodule Store do
    def load(_arg, _key), do: :not_found
    def save(_arg, _key, [], _version), do: {:ok, 1}
    def save(_arg, key, state, _version), do: raise("cannot save #{inspect({key, state})}")
    def delete(_arg, _key, _version), do: :ok
  end

  defmodule Session do
    use BarrelP2P.Entity, name: :private_sessions

    def init({:locked, account}, _saved), do: {:stop, {:locked, account}}
    def init(_key, _saved), do: {:ok, []}

    def handle_call({:add, item}, _from, items), do: {:reply, :ok, [item | items]}
    def handle_call({:fetch, map}, _from, items), do: {:reply, Map.fetch!(map, :other), items}

    def handle_call({:send, message}, _from, items) do
      send(self(), message)
      {:reply, :ok, items}
    end
  end

  test "Elixir prints the reports of entities with their kinds, and without their data" do
    start_supervised!({Session, store: {Store, nil}, partitions: 1})
    call = &:barrel_p2p_entity.call(:private_sessions, &1, &2, 30_000)

    log =
      capture_log(fn ->
        :ok = call.("marked-key", {:send, {:renewed, @account}})
        catch_exit(call.("marked-key", {:fetch, %{account: @account}}))
        catch_exit(call.("marked-key", {:unknown, @account}))
        for key <- 1..50, do: catch_exit(call.({"marked-key", key}, {:add, "marked-card"}))
        for _ <- 1..3, do: catch_exit(call.({:locked, @account}, :get))
      end)

    findings = :barrel_p2p_doctor_entities.findings(:barrel_p2p_doctor_entities.facts())
    assert :entities_failing in Enum.map(findings, & &1.id)
    refute :erlang.term_to_binary(findings) =~ "marked"
    refute log =~ "marked"

    for kind <- ["renewed", "KeyError", "save_failed", "RuntimeError", "Session.handle_call/3"] do
      assert log =~ kind
    end
  end
end
