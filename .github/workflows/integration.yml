# SPDX-License-Identifier: Apache-2.0
#
# The suites that a plain runner skips, because they need root, ra, Elixir or the previous release.
name: integration

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: integration-${{ github.ref }}
  cancel-in-progress: true

jobs:
  debian:
    name: ${{ matrix.command }}
    strategy:
      fail-fast: false
      matrix:
        command:
          - make test test-slow
          - make foreign
          - make compat
          - bash tools/with_ra.sh make histories-stored histories MINUTES=20
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    container:
      image: debian:12
      # The suites make network namespaces and TUN devices. --init reaps the nodes that they kill.
      options: --privileged --init
    steps:
      # Without git, the checkout would have no history.
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates curl git make
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          fetch-depth: 0
      - run: git config --system --add safe.directory '*'
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Fail here if a suite would be skipped
        run: |
          make setup toolchain
          sh tools/setup.sh elixir
          mix --version
          bash tools/with_ra.sh true
          bash tools/histories.sh --check-machine
      - run: ${{ matrix.command }}
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: logs-${{ strategy.job-index }}
          path: |
            _build/ct/*/logs/*/*.txt
            _build/histories/*/steps.plan
