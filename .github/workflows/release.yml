# SPDX-License-Identifier: Apache-2.0
#
# The tag vVERSION: checks that the package downloads its library and boots, and attaches the package to a release.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  audit:
    uses: ./.github/workflows/audit.yml

  release:
    needs: audit
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: erlef/setup-beam@v1
        with:
          otp-version: "29"
          rebar3-version: "3"
      - name: The published libraries are those of these sources
        run: grep -qxF "$(sh native/build.sh --sources)  sources" native/SHA256SUMS
      - name: The package downloads its library and boots
        run: |
          make package
          mkdir "$RUNNER_TEMP/package"
          tar -xOf "_build/package/barrel_p2p_native-${GITHUB_REF_NAME#v}.tar" contents.tar.gz | tar -xzm -C "$RUNNER_TEMP/package"
          cd "$RUNNER_TEMP/package"
          rebar3 compile
          escript "$GITHUB_WORKSPACE/tools/boot.escript" _build/default/lib/barrel_p2p
      - name: Publish
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --verify-tag --notes "See CHANGELOG.md." _build/package/*.tar
