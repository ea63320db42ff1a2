# SPDX-License-Identifier: Apache-2.0
name: test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: true

jobs:
  # The other jobs use the Rust of the runner, whose warnings are only printed.
  lint:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Install the Rust on which warnings are errors
        run: |
          version=$(sh tools/lint.sh --rust-version)
          rustup toolchain install "$version" --profile minimal --component clippy,rustfmt
          rustup override set "$version"
      - run: sh tools/lint.sh /dev/null rust

  test:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, macos-15]
        # The oldest and the newest OTP. Recent releases of rebar3 do not run on the oldest.
        beam:
          - { otp: "25", rebar3: "3.24" }
          - { otp: "29", rebar3: "3" }
    runs-on: ${{ matrix.os }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: erlef/setup-beam@v1
        with:
          otp-version: ${{ matrix.beam.otp }}
          rebar3-version: ${{ matrix.beam.rebar3 }}
      - name: Run make test, make lint and make test-slow
        run: bash .ci/run
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: logs-${{ matrix.os }}-${{ matrix.beam.otp }}
          path: _build/ct/*/logs/*/*.txt
