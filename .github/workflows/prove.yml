# SPDX-License-Identifier: Apache-2.0
#
# The long runs, once a week and on request. See docs/contributing/long-tests.md.
name: prove

on:
  schedule:
    - cron: "23 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  prove:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: erlef/setup-beam@v1
        with:
          otp-version: "29"
          rebar3-version: "3"
      - run: make prove
      # The name of a file in an artifact may not contain a colon.
      - if: failure()
        run: tar --ignore-failed-read -czf logs.tar.gz _build/test/logs target/fuzz/findings target/fuzz/*.log
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: logs
          path: logs.tar.gz
