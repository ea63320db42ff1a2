# SPDX-License-Identifier: Apache-2.0
import Config

config :my_app, MyApp.Repo, url: System.fetch_env!("DATABASE_URL"), pool_size: 5

if config_env() == :test, do: config(:my_app, MyApp.Repo, pool: Ecto.Adapters.SQL.Sandbox)

config :my_app, MyAppWeb.Endpoint,
  adapter: Bandit.PhoenixAdapter,
  http: [port: 4000],
  server: System.get_env("PHX_SERVER") != nil,
  secret_key_base: System.fetch_env!("SECRET_KEY_BASE")

config :logger, level: :notice
config :phoenix, json_library: Jason
