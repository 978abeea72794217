# `make help` lists the targets. On Debian and Ubuntu, they install what they need, including Rust.
# With SKEP_BIN=FILE, `demo`, `install` and the `try-` targets use that binary instead of building one.

export PATH := $(CURDIR)/target/tools/bin:$(PATH)
# The processor to build for: x86_64 or aarch64.
ARCH = $(shell uname -m)
IS_CROSS = $(filter-out $(shell uname -m),$(ARCH))
TARGET = $(if $(IS_CROSS),$(ARCH)-unknown-linux-gnu,$$(rustc -vV | sed -n 's/^host: //p'))
# `scripts/libdir` runs inside the recipe, after `scripts/bootstrap` has installed libseccomp.
STATIC := LIBSECCOMP_LINK_TYPE=static LIBSECCOMP_LIB_PATH="$$(scripts/libdir)" \
	RUSTFLAGS="-C target-feature=+crt-static -C relocation-model=static"

PROTO := $(wildcard model/rpc/proto/*.proto host/buildkit-protocol/proto/*.proto volumes/csi/proto/*.proto)

PROFILE = quick
FEATURES = $(if $(filter release,$(PROFILE)),cloud-logs)
# Cargo's directory for the profile dev is called debug.
PROFILE_DIR = $(PROFILE:dev=debug)
BINARY = target/$(PROFILE)/skep$(if $(IS_CROSS),-$(ARCH))
# `demo` and `test` select the same packages and features, so that they share one build.
WORKSPACE = --locked --workspace --all-features
SEED ?= 1
SECONDS ?= 60

.PHONY: help build install packages dist try-readme try-examples try-arm64 try-reboots client-check macos-check demo demo-shell docs check test soak fuzz compare-compose grpc format dependencies lint bench clean

help: ## List the targets
	@grep -E '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed 's/:.*## /\t/' | expand -t 18

build: ## Build a static binary: target/quick/skep (also PROFILE=release, ARCH=aarch64)
	@scripts/bootstrap build
	$(STATIC) $(if $(IS_CROSS),scripts/cross $(TARGET)) \
		cargo build --profile $(PROFILE) --locked --target $(TARGET) --package skep --features '$(FEATURES)'
	@mkdir -p $(dir $(BINARY)) && cp --force --preserve=timestamps target/$(TARGET)/$(PROFILE_DIR)/skep $(BINARY)
	@ls -l $(BINARY)

install: $(if $(SKEP_BIN),,build) ## Install Skep on this host, or update it, and start its daemon
	scripts/as-root $(abspath $(or $(SKEP_BIN),$(BINARY))) setup

packages: ## Build an archive and packages with the release binary: target/dist
	@scripts/bootstrap dist
	$(MAKE) build PROFILE=release
	SKEP_BIN= scripts/dist pack

dist: ## Build and sign a release: make dist SKEP_SIGNING_KEY=FILE RELEASE_URL=URL
	@scripts/bootstrap dist
	@scripts/dist check
	SKEP_RELEASE_URL='$(RELEASE_URL)' SKEP_RELEASE_KEY="$$(scripts/dist key)" $(MAKE) packages
	scripts/dist sign

try-readme: $(if $(SKEP_BIN),,build) ## Run the README's commands on fresh Debian hosts
	@scripts/bootstrap try-readme
	@scripts/as-root scripts/try-readme $(abspath $(or $(SKEP_BIN),$(BINARY)))

try-examples: $(if $(SKEP_BIN),,build) ## Build and deploy all examples with real downloads (needs micromamba)
	@scripts/bootstrap try-examples
	@scripts/as-root scripts/try-examples $(abspath $(or $(SKEP_BIN),$(BINARY)))

try-arm64: $(if $(SKEP_BIN),,build) ## Run Skep on emulated ARM64, in a cluster with an x86-64 node
	$(MAKE) build ARCH=aarch64
	@scripts/bootstrap try-arm64
	@scripts/as-root scripts/try-arm64 $(abspath $(or $(SKEP_BIN),$(BINARY))) target/$(PROFILE)/skep-aarch64

try-reboots: $(if $(SKEP_BIN),,build) ## Run skep node reboot --all on three virtual machines
	@scripts/as-root scripts/try-reboots $(abspath $(or $(SKEP_BIN),$(BINARY)))

# Cargo only enables the features that tests need if it builds a test. `remove` is the smallest one.
demo: ## Show a deployment, a bad release and a lost host, on three simulated hosts
ifndef SKEP_BIN
	@scripts/bootstrap build
	cargo build $(WORKSPACE) --bin skep --test remove
endif
	@scripts/as-root $(abspath $(or $(SKEP_BIN),target/debug/skep)) demo $(DEMO)

demo-shell: ## Open a shell on the first of three simulated hosts, for the tutorial
	@$(MAKE) --no-print-directory demo DEMO=shell

docs: ## Build the documentation as a site, and check its links: target/docs/book
	@scripts/bootstrap docs
	@scripts/docs

check: format ## Run lints, and the unit tests that a change affects (needs no root)
	@scripts/bootstrap test
	@scripts/check

test: ## Run all tests (system tests require root)
	@scripts/bootstrap test
	cargo build $(WORKSPACE) --all-targets
	@scripts/test

soak: ## Run randomized tests for several hours: make soak SEED=1000
	@scripts/bootstrap test
	SKEP_TEST_SEED=$(SEED) SKEP_TEST_RUNS=500 cargo test --locked --release --workspace --lib --test power_loss -- \
		power_cut random_updates incremental_plans random_commands
	cargo build --locked --release --bin skep --test system
	SKEP_ADOPTION_MB=1024 SKEP_ALL_FAULTS=1 scripts/as-root cargo test --locked --release --test system -- \
		--nocapture --test-threads 1 adoption:: postgresql_ha::power_cuts lost_server::
	cargo run --locked --release --package skep-simulation -- --seed $(SEED) --count 100000

fuzz: ## Search for inputs that break parsers: make fuzz SECONDS=60 (per target)
	@scripts/bootstrap fuzz
	scripts/fuzz $(SECONDS)

compare-compose: ## Record the answers of docker compose 5 again, and compare on random files
	@scripts/bootstrap build
	@mkdir -p target
	scripts/record-compose model/compose/tests/cases/*.txt
	scripts/record-compose --generate $(SEED) 500 target/generated-compose.txt
	SKEP_UPDATE_DOCS=1 SKEP_GENERATED_CASES=$(CURDIR)/target/generated-compose.txt \
		cargo test --locked --package skep-compose comparison

grpc: ## Regenerate the gRPC code after a change to a .proto file
	@scripts/bootstrap build
	cargo run --locked --manifest-path scripts/generate-grpc/Cargo.toml --target-dir target/generate-grpc
	sha256sum $(PROTO) > scripts/generate-grpc/sources.sha256

format: ## Check the format of the code, and whether generated code is up to date
	@scripts/bootstrap build
	cargo fmt --all --check
	@sha256sum --check --quiet scripts/generate-grpc/sources.sha256 || { echo "run 'make grpc'" >&2; exit 1; }

dependencies: ## Check licences, duplicate versions and security advisories of dependencies
	@scripts/bootstrap build
	@scripts/check-dependencies

client-check: ## Check that the client compiles without the daemon
	cargo clippy --locked --package skep --no-default-features -- -D warnings

macos-check: ## Compile the client for macOS, without linking it
	scripts/cross aarch64-apple-darwin \
		cargo rustc --locked --package skep --bin skep --no-default-features --target aarch64-apple-darwin -- -D warnings

lint: format dependencies client-check ## Check format and lints, warnings as errors
	cargo clippy $(WORKSPACE) --all-targets -- -D warnings

bench: ## Run all benchmarks, and write their figures into docs/PERFORMANCE.md
	@scripts/bootstrap bench
	$(MAKE) build PROFILE=release
	$(MAKE) build PROFILE=quick
	cargo build --locked --release --package skep-chaos-tests --bin bench
	@scripts/as-root target/release/bench

clean: ## Remove build artifacts
	cargo clean
