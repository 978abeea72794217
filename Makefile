# `make help` lists the targets. On Debian and Ubuntu, they install what they need, including Rust.
# With SKEP_BIN=FILE, `demo`, `install` and the `try-` targets use that binary instead of building one.

export PATH := $(CURDIR)/target/tools/bin:$(PATH)
# The scripts expect Cargo's output here. RUSTFLAGS would replace the flags for static linking in .cargo/config.toml.
export CARGO_TARGET_DIR := $(CURDIR)/target
unexport RUSTFLAGS CARGO_ENCODED_RUSTFLAGS CARGO_BUILD_TARGET
# After `sudo make`, recipes still run as the user. They use `scripts/as-root` for what needs root.
SHELL := scripts/as-user
.SHELLFLAGS := /bin/sh -c

# The CPU architecture to build for: x86_64 or aarch64.
ARCH = $(shell uname -m)
IS_CROSS = $(filter-out $(shell uname -m),$(ARCH))
TARGET = $(if $(IS_CROSS),$(ARCH)-unknown-linux-gnu,$$(rustc --print host-tuple))

PROTO := $(wildcard model/rpc/proto/*.proto host/buildkit-protocol/proto/*.proto volumes/csi/proto/*.proto)

PROFILE = release
# Cargo's directory for the profile dev is called debug.
PROFILE_DIR = $(PROFILE:dev=debug)
BINARY = target/$(PROFILE)/skep$(if $(IS_CROSS),-$(ARCH))
PROGRAM = '$(abspath $(or $(SKEP_BIN),$(BINARY)))'
# See scripts/test and scripts/soak.
BUILD = small
TIERS = test,test-all
PARTS =
UPGRADE_FROM = 044ac5bd
SECONDS ?= 60

.PHONY: help build install packages dist try-readme try-examples try-arm64 try-reboots client-check macos-check demo demo-shell docs check test test-all soak fuzz compare-compose compare-templates grpc format dependencies shellcheck ruff lint bench clean

help: ## List the targets
	@grep -E '^[a-z0-9-]+:.*## ' $(MAKEFILE_LIST) | sed 's/:.*## /\t/' | expand -t 18

build: ## Build the optimized binary: target/release/skep (also ARCH=aarch64)
	@scripts/bootstrap build
	$(if $(IS_CROSS),scripts/cross $(TARGET)) \
		cargo build --profile $(PROFILE) --locked --target $(TARGET) --package skep --features cloud-logs
	@mkdir -p $(dir $(BINARY)) && cp --force --preserve=timestamps target/$(TARGET)/$(PROFILE_DIR)/skep $(BINARY)
	@ls -l $(BINARY)

install: $(if $(SKEP_BIN),,build) ## Install Skep on this host, or update it, and start its daemon
	scripts/as-root $(PROGRAM) setup

packages: ## Build an archive and packages: target/dist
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
	@scripts/as-root scripts/try-readme $(PROGRAM)

try-examples: $(if $(SKEP_BIN),,build) ## Build and deploy all examples with real downloads (needs micromamba)
	@scripts/bootstrap try-examples
	@scripts/as-root scripts/try-examples $(PROGRAM)

try-arm64: $(if $(SKEP_BIN),,build) ## Run Skep on emulated ARM64, in a cluster with an x86-64 node
	$(MAKE) build ARCH=aarch64
	@scripts/bootstrap try-arm64
	@scripts/as-root scripts/try-arm64 $(PROGRAM) target/$(PROFILE)/skep-aarch64

try-reboots: $(if $(SKEP_BIN),,build) ## Run skep node reboot --all on three virtual machines
	@scripts/as-root scripts/try-reboots $(PROGRAM)

demo: ## Show a deployment, a bad release and a lost host, on three simulated hosts (without root: VM=1)
	@scripts/demo

demo-shell: ## Open a shell on the first of three simulated hosts, for the tutorial
	@scripts/demo shell

docs: ## Build the documentation as a site, and check its links: target/docs/book
	@scripts/bootstrap build && scripts/bootstrap docs
	SKEP_UPDATE_DOCS=1 cargo test --locked --package skep --bin skep help::reference
	@scripts/docs

check: format ## Run lints, and the unit tests that a change affects (needs no root)
	@scripts/bootstrap check
	@scripts/check

test: ## Run the unit tests and the main end-to-end tests (also ONLY=PART-OF-A-NAME)
	@scripts/test $(BUILD) test $(ONLY)

test-all: ## Run all tests that do not depend on the machine's speed
	@scripts/test full $(TIERS) $(ONLY)

soak: $(if $(SKEP_BIN),,build) ## Test the optimized binary for hours, and record the results (also PARTS=NAME, FORCE=1)
	@scripts/as-root --prepare && \
		SKEP_BIN=$(PROGRAM) UPGRADE_FROM='$(UPGRADE_FROM)' SEED='$(SEED)' FORCE='$(FORCE)' scripts/soak $(PARTS)

fuzz: ## Search for inputs that break parsers: make fuzz SECONDS=60 (per target)
	@scripts/bootstrap fuzz
	scripts/fuzz $(SECONDS)

compare-compose: ## Record the answers of docker compose 5 and docker stack again, and compare on random files
	@scripts/bootstrap build
	@mkdir -p target
	scripts/record-compose model/compose/tests/cases/*.txt
	scripts/record-compose --generate $(or $(SEED),1) 500 target/generated-compose.txt
	SKEP_UPDATE_DOCS=1 SKEP_GENERATED_CASES=$(CURDIR)/target/generated-compose.txt \
		cargo test --locked --package skep-compose comparison

compare-templates: ## Compare random Go templates with the results of docker
	@scripts/bootstrap build
	@mkdir -p target
	scripts/record-templates $(or $(SEED),2) 2000 >target/generated-templates.jsonl
	SKEP_GENERATED_CASES=$(CURDIR)/target/generated-templates.jsonl cargo test --locked --package skep-go-template --test recorded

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

shellcheck: ## Check the shell scripts
	@scripts/check-shell

ruff: ## Check the Python scripts
	@scripts/check-python

client-check: ## Check that the client compiles without the daemon
	cargo clippy --locked --package skep --no-default-features --target-dir target/client -- -D warnings

macos-check: ## Compile the client for macOS, without linking it
	scripts/cross aarch64-apple-darwin \
		cargo rustc --locked --package skep --bin skep --no-default-features --target aarch64-apple-darwin -- -D warnings

lint: format dependencies shellcheck ruff client-check ## Check format and lints, warnings as errors
	cargo clippy --locked --workspace --all-features --all-targets -- -D warnings

bench: ## Run all benchmarks, and write their figures into docs/PERFORMANCE.md (also ONLY=NAME)
	@scripts/bootstrap bench
	$(MAKE) build PROFILE=release
	@# With the program's own features, no dependency is compiled again.
	cargo build --locked --release --package skep --package skep-chaos-tests --features cloud-logs,bench --bin bench
	@mkdir -p target/bench target/debian-image
	@scripts/as-root scripts/with-packages bench target/$(TARGET)/release/bench $(ONLY)

clean: ## Remove build artifacts
	rm -rf --one-file-system target
