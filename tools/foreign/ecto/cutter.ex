# SPDX-License-Identifier: Apache-2.0
defmodule Cutter do
  @moduledoc """
  A proxy in front of PostgreSQL that ends connections at random statements. The server gets such a
  statement never (`:statement`), at once (`:reply`), or after the client has noticed the cut (`:late`).
  """

  @faults [:statement, :reply, :late]
  @late_ms 200
  @options [:binary, nodelay: true, ip: {127, 0, 0, 1}]

  @doc "Returns the port, and a table for `cut/2` and `counts/1`."
  def start_link do
    table = :ets.new(__MODULE__, [:public])
    :ets.insert(table, [{:share, 0} | for(fault <- @faults, do: {fault, 0})])
    {:ok, listener} = :gen_tcp.listen(0, [backlog: 128] ++ @options)
    {:ok, port} = :inet.port(listener)
    spawn(fn -> accept(listener, table) end)
    {port, table}
  end

  @doc "Sets the share of the statements that are cut."
  def cut(table, share), do: :ets.insert(table, {:share, share})

  def counts(table), do: for(fault <- @faults, do: {fault, :ets.lookup_element(table, fault, 2)})

  defp accept(listener, table) do
    with {:ok, client} <- :gen_tcp.accept(listener) do
      spawn(fn -> accept(listener, table) end)
      {:ok, server} = :gen_tcp.connect({127, 0, 0, 1}, 5432, @options)
      relay(client, server, table)
    end
  end

  # Postgrex sends the messages Bind, Execute and Sync together.
  defp relay(client, server, table) do
    receive do
      {:tcp, ^client, bytes} ->
        if :binary.first(bytes) == ?B and :rand.uniform() < :ets.lookup_element(table, :share, 2) do
          fault = Enum.random(@faults)
          :ets.update_counter(table, fault, 1)
          break(fault, client, server, bytes)
        else
          :gen_tcp.send(server, bytes)
          relay(client, server, table)
        end

      {:tcp, ^server, bytes} ->
        :gen_tcp.send(client, bytes)
        relay(client, server, table)

      _closed ->
        :ok
    end
  end

  # The sockets close with this process.
  defp break(:statement, _client, _server, _bytes), do: :ok

  defp break(:reply, _client, server, bytes) do
    :gen_tcp.send(server, bytes)

    receive do
      {:tcp, ^server, _reply} -> :ok
      {:tcp_closed, ^server} -> :ok
    end
  end

  defp break(:late, client, server, bytes) do
    :gen_tcp.close(client)
    Process.sleep(:rand.uniform(@late_ms))
    break(:reply, client, server, bytes)
  end
end
