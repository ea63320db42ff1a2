# SPDX-License-Identifier: Apache-2.0
defmodule Plug.Conn do
  @moduledoc "A stand-in whose client closes the connection after two chunks."
  defstruct [:request_path, :path_info, :status, :resp_body] ++
              [method: "GET", req_headers: [], resp_headers: %{}, private: %{}, halted: false]

  def put_resp_header(conn, name, value), do: merge_resp_headers(conn, [{name, value}])

  def merge_resp_headers(conn, headers) do
    %{conn | resp_headers: Enum.into(headers, conn.resp_headers)}
  end

  def put_private(conn, key, value), do: put_in(conn.private[key], value)
  def halt(conn), do: %{conn | halted: true}
  def send_resp(conn, status, body), do: %{conn | status: status, resp_body: to_string(body)}
  def send_chunked(conn, status), do: %{conn | status: status, resp_body: []}

  def chunk(%{resp_body: [_, _]}, _chunk), do: {:error, :closed}
  def chunk(conn, chunk), do: {:ok, %{conn | resp_body: conn.resp_body ++ [chunk]}}
end
