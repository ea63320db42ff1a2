# SPDX-License-Identifier: Apache-2.0
#
# The part of the shop in phoenix.sh that the manual does not show.
defmodule MyApp.Repo do
  use Ecto.Repo, otp_app: :my_app, adapter: Ecto.Adapters.Postgres
end

defmodule MyApp.Client do
  @moduledoc "Holds a connection to tenants.exs."

  def start_link(url) do
    %URI{host: host, port: port, path: "/" <> tenant} = URI.parse(url)

    Agent.start_link(fn ->
      {:ok, socket} = :gen_tcp.connect(to_charlist(host), port, active: false)
      :ok = :gen_tcp.send(socket, [tenant, "\n"])
      socket
    end)
  end
end

defmodule MyAppWeb.Endpoint do
  use Phoenix.Endpoint, otp_app: :my_app

  plug(Plug.Head)
  plug(Plug.Session, store: :cookie, key: "session", signing_salt: "for tests")
  plug(MyAppWeb.Router)
end

defmodule MyAppWeb.Controller do
  use Phoenix.Controller, formats: [:html]

  def login(conn, _parameters) do
    conn |> put_session(:admin, true) |> redirect(to: "/admin/cluster")
  end

  def add(conn, %{"customer" => customer, "item" => item}) do
    :ok = MyApp.Cart.call(customer, {:add, item}, 15_000)
    text(conn, "ok")
  catch
    :exit, {reason, _call} -> conn |> put_status(503) |> text(inspect(reason))
  end

  def slow(conn, _parameters) do
    File.touch!("slow")
    Process.sleep(60_000)
    text(conn, "ok")
  end

  def list(conn, %{"customer" => customer}) do
    text(conn, Enum.map_join(MyApp.Cart.call(customer, :items), &"#{&1}\n"))
  end
end
