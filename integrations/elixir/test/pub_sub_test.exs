# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.PubSubTest do
  use ExUnit.Case
  import ExUnit.CaptureLog

  @supervisor Local.Adapter.Supervisor

  setup do
    start_supervised!({Phoenix.PubSub, name: Local, adapter: BarrelP2P.PubSub})
    :ok = Phoenix.PubSub.subscribe(Local, "news")
  end

  test "a node without a name reaches itself" do
    assert Phoenix.PubSub.node_name(Local) == node()
    assert send_direct(:hello) == :ok
    assert_receive :hello
  end

  test "a failing dispatcher and an unknown message lose no other message" do
    receivers = Supervisor.which_children(@supervisor)
    for {name, pid, _, _} <- receivers, name != :scope, is_pid(pid), do: send(pid, :unknown)

    log =
      capture_log(fn ->
        :ok = Phoenix.PubSub.direct_broadcast(node(), Local, "news", :lost, Missing)
        :ok = send_direct(:next)
        assert_receive :next
      end)

    assert log =~ ~r/dropped a message for the topic .*, because the dispatcher Missing/
    assert log =~ :barrel_p2p_redact.id("news")
    refute log =~ "news"
    assert Supervisor.which_children(@supervisor) == receivers
  end

  test "the receivers join again after a restart of the scope" do
    {:scope, scope, _, _} = List.keyfind(Supervisor.which_children(@supervisor), :scope, 0)
    monitor = Process.monitor(Local.Adapter.Receiver1)
    Process.exit(scope, :kill)
    assert_receive {:DOWN, ^monitor, _, _, :shutdown}
    # The supervisor answers when it has completed the restart.
    assert %{active: 9} = Supervisor.count_children(@supervisor)
    assert Subscriber.reaches?(Local, [node()])
  end

  test "a broadcast succeeds at any size, also without the scope" do
    start_supervised!({Phoenix.PubSub, name: Tree, adapter: BarrelP2P.PubSub, via: :tree})
    :ok = Phoenix.PubSub.subscribe(Tree, "news")

    for size <- [1, 70_000, 9_000_000] do
      assert Phoenix.PubSub.broadcast(Tree, "news", :binary.copy("x", size)) == :ok
      assert_receive message when byte_size(message) == size
    end

    :ok = Supervisor.terminate_child(Tree.Adapter.Supervisor, :scope)
    assert Phoenix.PubSub.broadcast(Tree, "news", :hello) == :ok
  end

  test "a broadcast fails in a task, unless a tracker would crash on that" do
    Application.put_env(:barrel_p2p, :mode, :production)
    on_exit(fn -> Application.delete_env(:barrel_p2p, :mode) end)
    assert Phoenix.PubSub.broadcast(Local, "news", :hello) == {:error, :not_distributed}
    assert Phoenix.PubSub.broadcast(Local, "phx_presence:shard", :heartbeat) == :ok
  end

  test "a stopped adapter returns an error" do
    # A subscriber is linked to the registry.
    Process.flag(:trap_exit, true)
    stop_supervised!(Local)
    assert BarrelP2P.PubSub.broadcast(Local.Adapter, "news", 1, M) == {:error, :not_started}

    assert BarrelP2P.PubSub.direct_broadcast(Local.Adapter, node(), "news", 1, M) ==
             {:error, :not_started}
  end

  test "an invalid node name and an invalid option are refused" do
    assert Phoenix.PubSub.direct_broadcast("a@b", Local, "news", 1) ==
             {:error, {:invalid_node_name, "a@b"}}

    assert_raise ArgumentError, ~r/:via must be :auto, :direct or :tree, got: :udp/, fn ->
      BarrelP2P.PubSub.start_link(name: Other, adapter_name: Other.Adapter, via: :udp)
    end
  end

  defp send_direct(message), do: Phoenix.PubSub.direct_broadcast(node(), Local, "news", message)
end
