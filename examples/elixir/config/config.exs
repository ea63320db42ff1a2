import Config

config :barrel_p2p, min_members: :majority
