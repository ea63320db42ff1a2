# SPDX-License-Identifier: Apache-2.0
defmodule BarrelP2P.MixProject do
  use Mix.Project

  def project do
    [
      app: :barrel_p2p_elixir,
      version: "0.7.0",
      elixir: "~> 1.14",
      elixirc_paths: elixirc_paths(Mix.env()),
      deps: [{:barrel_p2p, git: "https://github.com/barrel-p2p/barrel_p2p", branch: "main"}]
    ]
  end

  def application, do: [extra_applications: [:logger]]

  defp elixirc_paths(:test), do: ["lib", "test/support"]
  defp elixirc_paths(_), do: ["lib"]
end
