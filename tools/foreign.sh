#!/usr/bin/env bash
# SPDX-License-Identifier: Apache-2.0
#
# Runs other projects' software over this library. Each part is a script in tools/foreign:
#
#   bash tools/foreign.sh [rabbitmq] [erlang] [elixir] [install] [examples] [page] [phoenix] [ecto] [download]
#                         [raft] [raft_release] [alerts] [openssl]
#
# Debian's packages are unpacked into a temporary directory and not installed, so no service starts. Each part has a network
# namespace with loopback only, and a process namespace that ends its daemons. The last line is `N passed, N failed[, N skipped]'.
# FOREIGN_ELIXIR names a directory with the programs of another Elixir, and perhaps of its Erlang, in place of Debian's.
# PHOENIX_LIBS names a directory with Phoenix, Bandit, Ecto SQL, Postgrex, Jason and their dependencies, compiled by that
# Elixir, such as _build/prod/lib of a Phoenix project. Without it, the parts `phoenix' and `ecto' are skipped. The latter
# needs neither Phoenix nor Bandit.
# FOREIGN_OPENSSL names the prefix of OpenSSL 3.5 or newer, in place of conda-forge's.
set -eu

root=$(CDPATH='' cd -- "$(dirname -- "$0")/.." && pwd -P)
export BARREL_P2P_LIBS=${BARREL_P2P_LIBS:-$root/_build/default/lib}
# Ends a part in which a command hangs.
part_timeout=15m

fail() {
    echo "foreign: $*" >&2
    echo "0 passed, 1 failed"
    exit 1
}

# unpack PACKAGE...: uses private package lists. Those of the system may be missing or old, and only root can update them.
unpack() {
    local apt=(apt-get -q -o "Dir::State::Lists=$work/apt/lists" -o "Dir::Cache=$work/apt" -o "APT::Sandbox::User=$(id -un)")
    command -v apt-get >/dev/null || fail "there is no apt-get to download $*"
    mkdir -p "$work/apt/lists/partial"
    echo "foreign: downloading $*"
    # An update also fails because of sources that are not needed here.
    (cd "$work/apt" && { "${apt[@]}" update || true; } && "${apt[@]}" download "$@" && download_libraries) >"$work/apt.log" 2>&1 ||
        fail "$(tail -n 5 "$work/apt.log")"
    for package in "$work"/apt/*.deb; do dpkg -x "$package" "$work/debian"; done
}

# Adds the dependencies of the packages in `with_libraries' that this system lacks. Uses `apt' of the caller.
download_libraries() {
    [ ${#with_libraries[@]} -gt 0 ] || return 0
    mkdir -p archives/partial &&
        "${apt[@]}" -o Debug::NoLocking=1 install -y --download-only --no-install-recommends "${with_libraries[@]}" &&
        find archives -name '*.deb' -exec mv -t . {} +
}

# Debian 12 has no OpenSSL with QUIC.
install_openssl() {
    export FOREIGN_OPENSSL=${XDG_CACHE_HOME:-$HOME/.cache}/barrel_p2p/openssl
    [ ! -x "$FOREIGN_OPENSSL/bin/openssl" ] || return 0
    micromamba create --quiet --yes --prefix "$FOREIGN_OPENSSL" --override-channels --channel conda-forge 'openssl>=3.5,<4' ||
        fail "there is no OpenSSL 3.5: install micromamba, or set FOREIGN_OPENSSL"
}

[ $# -gt 0 ] || set -- rabbitmq erlang elixir install examples page phoenix ecto download raft raft_release alerts openssl
packages=()
with_libraries=()
for part; do
    case $part in
        rabbitmq) packages+=(rabbitmq-server erlang-os-mon erlang-eldap) ;;
        elixir | install | download) [ -n "${FOREIGN_ELIXIR:-}" ] || packages+=(elixir) ;;
        page) packages+=(chromium-headless-shell chromium-common fonts-dejavu-core) with_libraries+=(chromium-headless-shell) ;;
        phoenix)
            [ -n "${PHOENIX_LIBS:-}" ] || continue
            packages+=(chromium-headless-shell chromium-common fonts-dejavu-core pgbouncer postgresql-15 postgresql-client-15)
            with_libraries+=(chromium-headless-shell pgbouncer postgresql-15)
            [ -n "${FOREIGN_ELIXIR:-}" ] || packages+=(elixir)
            ;;
        ecto)
            [ -n "${PHOENIX_LIBS:-}" ] || continue
            packages+=(postgresql-15) with_libraries+=(postgresql-15)
            [ -n "${FOREIGN_ELIXIR:-}" ] || packages+=(elixir)
            ;;
        # The part has no network, so its package is installed now.
        raft | raft_release)
            bash "$root/tools/with_ra.sh" true || fail "there is no ra for the part $part"
            [ "$part" != raft ] || bash "$root/tools/release_build.sh" >/dev/null || fail "the previous release does not build"
            [ -n "${FOREIGN_ELIXIR:-}" ] || packages+=(elixir)
            ;;
        alerts) command -v promtool >/dev/null || packages+=(prometheus) ;;
        openssl) [ -n "${FOREIGN_OPENSSL:-}" ] || install_openssl ;;
        erlang | examples) ;;
        *) fail "there is no part $part; the parts are rabbitmq, erlang, elixir, install, examples, page, phoenix, ecto, download, raft, raft_release, alerts and openssl" ;;
    esac
done
[ -f "$BARREL_P2P_LIBS/barrel_p2p/priv/barrel_p2p_nif.so" ] || fail "the library is not built: make build"
# The rebar3 in PATH may not load on the Erlang of another Elixir.
FOREIGN_REBAR3=$(command -v rebar3) || fail "there is no rebar3: make setup"
if [ -n "${FOREIGN_ELIXIR:-}" ] && [ -x "$FOREIGN_ELIXIR/erl" ]; then
    release=$("$FOREIGN_ELIXIR/erl" -noinput -eval 'io:put_chars(erlang:system_info(otp_release)), halt().')
    FOREIGN_REBAR3=$(OTP_DIR=$FOREIGN_ELIXIR/.. bash "$root/tools/otp_root.sh" "$release" sh -c 'command -v rebar3') ||
        fail "there is no rebar3 for OTP $release"
fi
export FOREIGN_REBAR3
isolate=(unshare --net --pid --mount-proc --kill-child)
[ "$(id -u)" -eq 0 ] || isolate+=(--map-root-user)
"${isolate[@]}" true || fail "this needs root or user namespaces"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT
[ ${#packages[@]} -eq 0 ] || unpack "${packages[@]}"

for part; do
    echo "==> $part"
    if [[ $part == phoenix || $part == ecto ]] && [ -z "${PHOENIX_LIBS:-}" ]; then
        echo "skipped: $part, because PHOENIX_LIBS names no compiled libraries" | tee -a "$work/results"
        continue
    fi
    FOREIGN_WORK=$work timeout --foreground --signal KILL $part_timeout "${isolate[@]}" bash "$root/tools/foreign/$part.sh" </dev/null ||
        echo "FAILED: $part ended early with exit code $?" | tee -a "$work/results"
done

passed=$(grep -c '^passed' "$work/results") || true
failed=$(grep -c '^FAILED' "$work/results") || true
skipped=$(grep -c '^skipped' "$work/results") || true
if [ "$skipped" -eq 0 ]; then echo "$passed passed, $failed failed"; else echo "$passed passed, $failed failed, $skipped skipped"; fi
[ "$failed" -eq 0 ]
