# SPDX-License-Identifier: Apache-2.0
defmodule Postgres do
  @moduledoc "A PostgreSQL server on loopback. The nodes of a test cluster inherit its `PGPORT`."

  @doc "Creates a database in a new directory, which the caller must remove."
  def create do
    dir = String.trim(run(["mktemp", "-d", "/tmp/barrel_p2p_postgres.XXXXXX"]))

    run([
      program("initdb"),
      "--no-sync",
      "--auth=trust",
      "--username=shop",
      "--encoding=UTF8",
      dir
    ])

    {:ok, socket} = :gen_tcp.listen(0, ip: {127, 0, 0, 1})
    {:ok, port} = :inet.port(socket)
    :ok = :gen_tcp.close(socket)
    System.put_env("PGPORT", Integer.to_string(port))
    dir
  end

  @doc "Returns when the server accepts connections."
  def start(dir) do
    # The driver crashes at a notice.
    options = "-h 127.0.0.1 -c unix_socket_directories= -c client_min_messages=warning"
    run([program("pg_ctl"), "start", "--wait", "-D", dir, "-l", "#{dir}/log", "-o", options])
  end

  @doc "Ends the server as a crash does."
  def kill(dir), do: run([program("pg_ctl"), "stop", "--wait", "--mode=immediate", "-D", dir])

  def running?(dir), do: File.exists?("#{dir}/postmaster.pid")

  defp program(name) do
    List.last(Path.wildcard("/usr/lib/postgresql/*/bin/#{name}")) || System.find_executable(name)
  end

  # PostgreSQL does not run as root.
  defp run(words) do
    [program | arguments] =
      case System.cmd("id", ["-u"]) do
        {"0\n", 0} -> ~w(setpriv --reuid=65534 --regid=65534 --clear-groups) ++ words
        {_, 0} -> words
      end

    {output, 0} = System.cmd(program, arguments, cd: "/", env: [{"LC_ALL", "C"}])
    output
  end
end
