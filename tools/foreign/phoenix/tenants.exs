# SPDX-License-Identifier: Apache-2.0
#
# The service to which the connectors of phoenix.sh connect. Each sends the name of its tenant. The service
# appends a line to FILE for each event: `first', `doubled', `left', or `back' with the milliseconds of the gap.
#
#   elixir tenants.exs ADDRESS PORT FILE
defmodule Tenants do
  def main([address, port, file]) do
    {:ok, ip} = :inet.parse_address(to_charlist(address))
    options = [:binary, ip: ip, packet: :line, active: false, backlog: 1024]
    {:ok, listener} = :gen_tcp.listen(String.to_integer(port), options)
    server = self()
    spawn_link(fn -> accept(listener, server) end)
    loop(File.open!(file, [:append]), %{}, %{})
  end

  defp accept(listener, server) do
    {:ok, socket} = :gen_tcp.accept(listener)
    :ok = :gen_tcp.controlling_process(socket, server)
    :inet.setopts(socket, active: true)
    accept(listener, server)
  end

  defp loop(file, online, left) do
    receive do
      {:tcp, socket, line} ->
        tenant = String.trim(line)
        IO.puts(file, "#{tenant} #{describe(tenant, online, left)}")
        loop(file, Map.put(online, socket, tenant), left)

      {:tcp_closed, socket} when is_map_key(online, socket) ->
        {tenant, others} = Map.pop(online, socket)
        IO.puts(file, "#{tenant} left")
        loop(file, others, Map.put(left, tenant, System.monotonic_time(:millisecond)))
    end
  end

  defp describe(tenant, online, left) do
    cond do
      tenant in Map.values(online) -> "doubled"
      Map.has_key?(left, tenant) -> "back #{System.monotonic_time(:millisecond) - left[tenant]}"
      true -> "first"
    end
  end
end

Tenants.main(System.argv())
