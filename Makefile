# SPDX-License-Identifier: Apache-2.0

.DEFAULT_GOAL := help
.PHONY: help setup toolchain build lint eunit ct check test test-slow histories histories-stored histories-planted prove sim bench cluster fuzz soak demo conformance compat foreign ports otp otp27 otp29 docker-test package clean

# These targets share one build of the library. Most of their runs are the first of a checkout, for
# which an incremental build takes longer than a whole one.
demo test test-slow lint: export CARGO_INCREMENTAL = 0

# tools/otp_root.sh gives each release of OTP its own directory.
built = $(or $(REBAR_BASE_DIR),_build)/default

help: ## this list
	@grep -E '^[a-z0-9-]+:.*##' Makefile | sed 's/:.*## /|/' | awk -F'|' '{ printf "  make %-17s %s\n", $$1, $$2 }'

setup: ## install the Debian packages that are missing (sudo when not root)
	@sh tools/setup.sh

toolchain: ## find a Rust toolchain, or install one with rustup for this user
	@sh tools/toolchain.sh

build: ## compile Rust and Erlang, and make the command-line tool
	@rebar3 compile
	@escript tools/cli.escript '$(built)/lib/barrel_p2p/ebin' '$(built)/bin/barrel_p2p'

lint: ## rustfmt, clippy, rustdoc, compiler warnings, xref, dialyzer, edoc, sh -n, tiers of suites
	@sh tools/quick.sh bash tools/test_all.sh lint

eunit: ## unit tests of Erlang: T=FOLDER, T=MODULE or T=MODULE:TEST for some
	@sh tools/quick.sh bash tools/eunit.sh $(T)

ct: ## suites on real nodes: T=SUITE or T=SUITE:CASE for some
	@sh tools/quick.sh bash tools/ct.sh $(T)

check: setup toolchain ## after a small change: lint, unit tests and one real cluster
	@sh tools/quick.sh bash tools/test_all.sh check

test: setup toolchain ## the fast tier: deterministic Rust tests, EUnit, and each feature once on real nodes
	@sh tools/quick.sh bash tools/test_all.sh fast

test-slow: setup toolchain ## the slow tier: network faults, timing, packaging, Rust tests with sockets, the simulator
	@sh tools/setup.sh elixir postgresql erlang-p1-pgsql
	@sh tools/quick.sh bash tools/test_all.sh slow

histories: setup toolchain ## whole clusters under faults in virtual time; MINUTES=N, SEED=N, SEED=N-M or PLAN=FILE
	@bash tools/histories.sh --check-machine
	@sh tools/quick.sh $(MAKE) --no-print-directory build
	@bash tools/histories.sh

histories-stored: setup toolchain ## all stored plans; the slow tier has only a few
	@BARREL_P2P_PROVE=full sh tools/quick.sh bash tools/ct.sh virtual_time:the_stored_plans_have_no_finding

histories-planted: setup toolchain ## plants each stored defect in a copy of the library, and runs what must catch it; T=NAME for one
	@sh tools/quick.sh bash tools/histories_planted.sh $(T)

prove: setup toolchain build ## the long runs: order, races, restarts, growth, fuzzing
	@sh tools/setup.sh haproxy
	@bash tools/prove.sh

sim: toolchain ## the gossip core at 10,000 nodes: the acceptance table, 40 minutes of processor time
	@bash tools/sim.sh --table

bench: setup toolchain build ## two hours: all published figures, beside inet_tcp and inet_tls; OTP=28 for that release
	@bash bench/all.sh $(OTP)

cluster: setup toolchain build ## N=50 small nodes on this machine: joining, registering, memory
	@bash bench/apps.sh cluster $(or $(N),50)

fuzz: toolchain ## the decoders of what strangers and peers send, and a whole node: 42 minutes (FUZZ_SECONDS=5 for a smoke run)
	@bash tools/fuzz.sh

soak: setup toolchain build ## ten minutes of faults and bulk traffic on eight nodes in real time; MINUTES=N, SEED=N
	@bash tools/soak.sh "$(MINUTES)" "$(SEED)"

demo: setup toolchain ## eight nodes on this machine, narrated
	@sh tools/quick.sh $(MAKE) --no-print-directory build
	@bash examples/demo/run.sh

conformance: setup toolchain build ## OTP's own distribution_SUITE, beside inet_tcp, and its pg_SUITE
	@bash tools/conformance.sh

compat: setup toolchain ## the previous release beside this one: a rolling upgrade, its rollback, its API and its tools
	@sh tools/quick.sh bash tools/compat.sh

foreign: setup toolchain build ## RabbitMQ, Erlang and Elixir releases, the tutorials, and the live page in Chromium
	@bash tools/foreign.sh

ports: setup toolchain ## the other platforms: compiles or links for each, and runs ARM nodes under qemu; TARGETS="TRIPLE..." for some
	@bash tools/ports.sh $(TARGETS)

otp: ## OTP=28: eunit and both tiers of suites on that release, from OTP_DIR or else from conda-forge
	@bash tools/otp_root.sh '$(OTP)' --root >/dev/null
	@$(MAKE) --no-print-directory setup toolchain
	@bash tools/otp_root.sh $(OTP)

otp27: ## the same as OTP=27
	@$(MAKE) --no-print-directory otp OTP=27

otp29: ## the same as OTP=29
	@$(MAKE) --no-print-directory otp OTP=29

docker-test: ## five nodes in containers: formation, authentication, partition
	@bash docker/scripts/all.sh

package: ## a Hex package in _build/package; LIBRARIES=yes adds the native library for users without Rust
ifeq ($(LIBRARIES),yes)
	@rm -rf _build/prebuilt
	@sh tools/prebuilt.sh _build/prebuilt
	@sh tools/package.sh _build/package _build/prebuilt
else
	@sh tools/package.sh
endif

clean: ## remove what was built
	@rm -rf _build target priv/barrel_p2p_nif*
