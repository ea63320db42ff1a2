# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.Plug do
  @moduledoc """
  Serves the live page from your application, below any path.

      scope "/admin" do
        pipe_through [:browser, :require_admin]
        forward "/cluster", BarrelP2P.Plug
      end

  The page has no login of its own, so put it behind yours. It only reads, and shows the node that
  has received the request.

  With `details: true`, it also shows the keys and errors of failing jobs and entities, and the
  whole names of services, groups and singletons. These may be data of your users.
  """

  # `@behaviour Plug` is left out, because it would need Plug to compile.
  @compile {:no_warn_undefined, Plug.Conn}

  alias Plug.Conn

  # The browser then asks again, so a user whose login has ended does not keep the page.
  @max_response_ms :timer.minutes(5)

  @doc "Checks the options. Raises `ArgumentError` for an invalid one."
  @spec init([{:details, boolean()}]) :: :summary | :details
  def init(options) do
    case Keyword.validate!(options, details: false)[:details] do
      true ->
        :details

      false ->
        :summary

      other ->
        raise ArgumentError, "the option :details must be a boolean, got: #{inspect(other)}"
    end
  end

  @doc "Answers a request for the page, one of its files, or its data."
  @spec call(conn, :summary | :details) :: conn when conn: struct()
  def call(conn, access) do
    if conn.path_info == [] and not String.ends_with?(conn.request_path, "/") do
      redirect_to_directory(conn)
    else
      serve(conn, access)
    end
  end

  # The addresses in the page are relative. So is this one, because a proxy may add a prefix.
  defp redirect_to_directory(conn) do
    conn
    |> Conn.put_resp_header("location", "./#{Path.basename(conn.request_path)}/")
    |> Conn.send_resp(302, "")
    |> Conn.halt()
  end

  defp serve(conn, access) do
    path = "/" <> Enum.join(conn.path_info, "/")
    request = %{method: conn.method, path: path, headers: conn.req_headers}
    {status, headers, body} = :barrel_p2p_page.respond_mounted(request, access)

    conn
    |> Conn.merge_resp_headers(for {name, value} <- headers, do: {"#{name}", "#{value}"})
    # `protect_from_forgery` refuses each response with JavaScript. These scripts hold no data.
    |> Conn.put_private(:plug_skip_csrf_protection, true)
    |> send_body(status, body)
    |> Conn.halt()
  end

  defp send_body(conn, status, {:frames, :none}), do: Conn.send_resp(conn, status, "")

  defp send_body(conn, status, {:frames, feed}) do
    deadline = System.monotonic_time(:millisecond) + @max_response_ms
    conn = Conn.send_chunked(conn, status)
    :barrel_p2p_page.fold_frames(&send_frame(&1, &2, deadline), conn, feed)
  end

  defp send_body(conn, status, body), do: Conn.send_resp(conn, status, body)

  defp send_frame(frame, conn, deadline) do
    case Conn.chunk(conn, frame) do
      {:ok, conn} -> if finished?(deadline), do: {:halt, conn}, else: {:cont, conn}
      {:error, _closed} -> {:halt, conn}
    end
  end

  # A web server that stops waits for its open responses, which would delay each deploy.
  defp finished?(deadline) do
    System.monotonic_time(:millisecond) >= deadline or match?({:stopping, _}, :init.get_status())
  end
end
