# SPDX-License-Identifier: Apache-2.0
ExUnit.start(assert_receive_timeout: 30_000, timeout: 180_000)
