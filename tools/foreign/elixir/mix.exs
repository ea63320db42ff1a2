# SPDX-License-Identifier: Apache-2.0
defmodule MyApp.MixProject do
  use Mix.Project

  def project do
    # elixir.sh copies this file from README.md.
    {dependency, _} = Code.eval_file("dependency.exs", __DIR__)
    [app: :my_app, version: "0.1.0", deps: [dependency]]
  end

  def application, do: [mod: {MyApp, []}, extra_applications: [:logger]]
end
