# SPDX-License-Identifier: Apache-2.0
defmodule MyApp.MixProject do
  use Mix.Project

  def project do
    [
      app: :my_app,
      version: "0.7.0",
      elixir: "~> 1.14",
      start_permanent: Mix.env() == :prod,
      deps: deps()
    ]
  end

  def application do
    [extra_applications: [:logger], mod: {MyApp.Application, []}]
  end

  defp deps do
    [
      {:barrel_p2p, git: "https://github.com/barrel-p2p/barrel_p2p", branch: "main"}
    ]
  end
end
