#!/bin/sh
# SPDX-License-Identifier: Apache-2.0
#
# Packs the library as Hex does, without plugins and without network:
# _build/package/barrel_p2p_native-VERSION.tar with VERSION, CHECKSUM, metadata.config
# and contents.tar.gz. Or into the directory given as argument.
#
#   sh tools/package.sh [DIRECTORY [LIBRARIES]]
#
# LIBRARIES is a directory that tools/prebuilt.sh has filled. Users of such a package need neither Rust nor a download.
set -eu

root=$(CDPATH='' cd -- "$(dirname -- "$0")/.." && pwd -P)
escript "$root/tools/package.escript" "$root" "${1:-$root/_build/package}" ${2:+"$2"}
