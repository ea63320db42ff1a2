import Config

config :barrel_p2p, mode: if(config_env() in [:dev, :test], do: :development, else: :production)
