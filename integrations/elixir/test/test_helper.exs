# SPDX-License-Identifier: Apache-2.0
# `--include postgres` needs a PostgreSQL server to start, and the Erlang driver p1_pgsql.
ExUnit.start(assert_receive_timeout: 30_000, timeout: 180_000, exclude: [:postgres])
