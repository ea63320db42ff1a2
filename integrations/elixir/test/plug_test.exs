# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.PlugTest do
  use ExUnit.Case

  test "the mount point leads to its directory, by a relative address" do
    conn = call("/admin/javascript:cluster", [])
    assert conn.status == 302
    assert conn.resp_headers == %{"location" => "./javascript:cluster/"}
    assert conn.halted
  end

  test "the page and its files replace the policy of the application" do
    page = call("/admin/cluster/", [], resp_headers: %{"content-security-policy" => "other"})
    assert page.resp_headers["content-security-policy"] =~ "default-src 'none'"
    files = Regex.scan(~r/(?:href|src)="([^"]+)"/, page.resp_body, capture: :all_but_first)
    assert ["page.js"] in files

    for [file] <- files do
      assert %{status: 200, private: %{plug_skip_csrf_protection: true}} =
               call("/admin/cluster/#{file}", [file])
    end
  end

  test "the page only reads, and serves no other file" do
    assert call("/cluster/", [], method: "POST").status == 405
    assert call("/cluster/../barrel_p2p.args", ["..", "barrel_p2p.args"]).status == 404
  end

  test "frames are sent until the client has gone, and have details only on request" do
    for {options, access} <- [{[], "summary"}, {[details: true], "details"}] do
      assert [frame, _second] = call("/cluster/live", ["live"], [], options).resp_body
      assert frame =~ ~s("access":"#{access}")
    end
  end

  test "an invalid option is refused" do
    for options <- [[details: "yes"], [detail: true]] do
      assert_raise ArgumentError, fn -> BarrelP2P.Plug.init(options) end
    end
  end

  defp call(path, path_info, fields \\ [], options \\ []) do
    conn = struct!(Plug.Conn, [request_path: path, path_info: path_info] ++ fields)
    BarrelP2P.Plug.call(conn, BarrelP2P.Plug.init(options))
  end
end
