# SPDX-License-Identifier: Apache-2.0
#
# Checks the locked crates against RustSec's advisories. It also runs daily, because an advisory
# appears without a commit.
name: audit

on:
  push:
    branches: [main]
  pull_request:
    paths: ["**/Cargo.lock", .github/workflows/audit.yml]
  schedule:
    - cron: "41 3 * * *"
  workflow_call:

permissions:
  contents: read

jobs:
  audit:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: cargo install cargo-audit --locked
      - run: cargo audit
      - run: cargo audit --file fuzz/Cargo.lock
