# `make help` lists the targets. `make test` and `make demo` need the PostgreSQL server binaries,
# and install them when run as root on Debian.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help

# Only the race detector needs cgo. All other builds share one cache.
export CGO_ENABLED := 0
# No target needs debug information, and compiling is faster without it.
export GOFLAGS += -gcflags=all=-dwarf=false

BIN     := bin/outbox-cdc
MODULE  := github.com/outbox-cdc/outbox-cdc
E2E     := ./internal/test/e2e
# Package outbox is a module of its own, and examples/shop has what needs both modules.
MODULE_DIRS := . outbox examples/shop
VERSION ?= $(shell git describe --tags --match 'v*' --always --dirty 2>/dev/null || echo unknown)
# Stamp the commit only if git can read the repository. It cannot in a source archive, or when the
# directory belongs to another user.
VCS     := $(shell git rev-parse --verify --quiet HEAD >/dev/null 2>&1 && echo auto || echo false)
LDFLAGS := -s -w -X $(MODULE)/internal/cli.version=$(VERSION)

# Each tool's version is part of its file name, so changing the version triggers an installation.
GOLANGCI_VERSION    := v2.15.0
GOVULNCHECK_VERSION := v1.9.0
GORELEASER_VERSION  := v2.11.2
GOLANGCI    := .bin/golangci-lint-$(GOLANGCI_VERSION)
GOVULNCHECK := .bin/govulncheck-$(GOVULNCHECK_VERSION)
# The programs from conda-forge that test-deploy uses. They are not put on the PATH, where their etcd
# would replace the one that test-ha installs.
DEPLOY_TOOLS := .bin/deploy-tools
DEPLOY_TOOLS_STAMP := $(DEPLOY_TOOLS)/installed-with-goreleaser-$(GORELEASER_VERSION)
# GoReleaser takes minutes to compile, so prefer one that is already installed.
GORELEASER  := $(or $(if $(wildcard $(DEPLOY_TOOLS_STAMP)),$(DEPLOY_TOOLS)/bin/goreleaser),$(shell command -v goreleaser),.bin/goreleaser-$(GORELEASER_VERSION))

FUZZTIME ?= 10m
SOAK     ?= 10
SOAK_DURATION ?= 30m
SOAK_SEED ?=
FIRST_SEED ?= $$RANDOM$$RANDOM
POWER_FAILURES ?= 50
SOAK_TESTS := Fault|LeaderChanges|Killed|UnderLoad

# docker-compose.yml names versions from this matrix. "current" is the nats-server in go.mod, and
# v2.14.0 is the oldest one that the README recommends.
POSTGRES ?= 14.23 15.18 16.14 17.10 18.6
NATS     ?= v2.12.15 v2.14.0 v2.14.10 current unsupported
DOCKER   ?= docker
LANGUAGES ?= node python producers
BENCH ?= .
BENCH_EVENTS ?= 20000

.PHONY: help
help: ## show this list
	@awk 'BEGIN { FS = ":.*## " } /^[a-z-]+:.*## / { printf "  make %-15s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

.PHONY: build
build: ## build the static binary bin/outbox-cdc
	@go build -buildvcs=$(VCS) -ldflags '$(LDFLAGS)' -o $(BIN) .
	@echo "$(BIN): $$($(BIN) version)"

.PHONY: examples
examples: build ## build the example programs into bin
	@go build -buildvcs=$(VCS) -o bin/ ./examples/...
	@go build -C examples/shop -buildvcs=$(VCS) -o $(CURDIR)/bin/ ./...

.PHONY: demo
demo: ## run orders, outbox-cdc and billing locally; ORDERS=1000, CHAOS=1
	@examples/demo.sh

# A package needs servers if its tests import testenv.
.PHONY: test-quick
test-quick: ## test the packages that need no servers, in seconds
	@packages=$$(go list -f '{{.ImportPath}} {{.TestImports}} {{.XTestImports}}' ./... | \
		awk '/testing/ && !/\/testenv/ { print $$1 }'); \
	go test $$packages
	@go test -C outbox ./...

.PHONY: test
test: ## run the essential tests against real servers, in under 5 minutes; select any with TEST_FLAGS='-run TestName'
	@TEST_FLAGS=$${TEST_FLAGS:--short} .ci/test

# Many slow tests wait for a timer of the forwarder, so two cores need several at a time. The totals at the end of a run
# show how busy the processors were.
SLOW_FLAGS ?= -p 3 -parallel 3

COMMAND_PACKAGES := ./internal/cli $(E2E)/commands

.PHONY: test-slow
test-slow: ## run the slow tests of delivery, failovers, repairs, the libraries and the examples
	@.ci/need pgbouncer
	@pattern=$$(.ci/slow-tests pattern); \
	packages=$$(.ci/slow-tests packages | grep -vxF $(addprefix -e ,$(COMMAND_PACKAGES) $(E2E)/guides) | xargs); \
	TEST_TIMEOUT=40m TEST_FLAGS="$(SLOW_FLAGS) -run $$pattern -skip ^TestHuge" TEST_PACKAGES=$$packages .ci/test

.PHONY: test-commands
test-commands: ## run the slow tests of the commands: their flags, their output and their hints
	@.ci/need pgbouncer
	@pattern=$$(.ci/slow-tests pattern); \
	TEST_FLAGS="$(SLOW_FLAGS) -run $$pattern" TEST_PACKAGES='$(COMMAND_PACKAGES)' .ci/test

# These take so much memory that other tests time out if they run at the same time.
.PHONY: test-huge
test-huge: ## test huge rows and transactions, and the memory that they need
	@TEST_FLAGS='-p 1 -run ^TestHuge' TEST_PACKAGES='$(E2E)/delivery $(E2E)/repair' .ci/test

.PHONY: test-guides
test-guides: ## run the procedures, runbooks and recipes of docs/guides
	@TEST_FLAGS='-parallel 5 $(TEST_FLAGS)' TEST_PACKAGES=$(E2E)/guides .ci/test

# The race detector inflates the memory use that TestHugeRows measures.
.PHONY: test-race
test-race: ## run the tests of test, test-slow, test-commands, test-guides and test-huge with the race detector, which takes twice as long
	@.ci/need cc
	@.ci/need pgbouncer
	@TEST_RACE=true TEST_FLAGS='-skip TestHugeRows $(TEST_FLAGS)' .ci/test

.PHONY: test-matrix
test-matrix: ## test against each version in POSTGRES (needs micromamba) and NATS; either may be empty
	@$(if $(POSTGRES),.ci/matrix $(POSTGRES))
	@.ci/matrix-nats $(NATS)

.PHONY: test-ha
test-ha: ## test failovers with Patroni, etcd and PgBouncer, and upgrades with pg_upgrade
	@.ci/need patroni
	@.ci/need pgbouncer
	@TEST_FLAGS='-tags ha -run TestPatroni|PgUpgrade $(TEST_FLAGS)' TEST_PACKAGES='$(E2E)/patroni $(E2E)/guides' .ci/test

.PHONY: test-deploy
test-deploy: $(DEPLOY_TOOLS_STAMP) ## check the alerts, dashboard, manifests, unit, workflows and scripts with their real tools (needs micromamba)
	@.ci/need prometheus
	@.ci/need systemd
	@TEST_FLAGS='-tags deploy $(TEST_FLAGS)' TEST_PACKAGES=./internal/test/deploy .ci/test

.PHONY: test-compose
test-compose: ## build the image, and deliver an event through the Compose stack (needs Docker)
	@.ci/compose

.PHONY: test-power
test-power: ## simulate POWER_FAILURES=50 each for one NATS server and for a cluster, under load
	@OUTBOX_CDC_POWER_FAILURES=$(POWER_FAILURES) TEST_TIMEOUT=90m TEST_FLAGS='-run TestPowerFailures' TEST_PACKAGES=$(E2E)/delivery .ci/test

.PHONY: test-examples
test-examples: $(LANGUAGES:%=libraries-%) ## run the examples and the producers' recipes with their libraries; LANGUAGES='node python producers'
	@.ci/need
	@for language in $(LANGUAGES); do \
		tests=TestLanguages/$$language; \
		[ $$language != producers ] || tests=TestProducers; \
		PATH=$(CURDIR)/.bin/venv/bin:$$PATH go test ./examples -tags languages -count=1 -timeout 20m -v -run $$tests; \
	done

.PHONY: libraries-node
libraries-node:
	cd examples/node && npm install --no-package-lock --no-audit --no-fund

.PHONY: libraries-python
libraries-python:
	python3 -m venv .bin/venv
	.bin/venv/bin/pip install --quiet --requirement examples/python/requirements.txt

# The test downloads the Go modules. Prisma's installation script would download a program from outside npm.
.PHONY: libraries-producers
libraries-producers:
	@.ci/need django
	@.ci/need rails
	@.ci/need node
	cd examples/testdata/producers && npm install --no-package-lock --no-audit --no-fund --ignore-scripts

.PHONY: screenshots
screenshots: ## test the status page in Chromium and regenerate docs/page
	@.ci/need chromium
	@go test $(E2E)/commands -count=1 -run TestPage -screenshots $(CURDIR)/docs/page

.PHONY: lint
lint: $(GOLANGCI) ## check gofmt, go mod tidy and golangci-lint
	@failed=0; \
	unformatted=$$(gofmt -l .); \
	[ -z "$$unformatted" ] || { printf 'gofmt would change:\n%s\nhint: make fix\n' "$$unformatted"; failed=1; }; \
	$(GOLANGCI) config verify || failed=1; \
	go mod verify || failed=1; \
	for dir in $(MODULE_DIRS); do \
		go mod -C $$dir tidy -diff || { echo "hint: go mod -C $$dir tidy"; failed=1; }; \
		(cd $$dir && $(CURDIR)/$(GOLANGCI) run ./...) || failed=1; \
	done; \
	exit $$failed

.PHONY: fix
fix: $(GOLANGCI) ## apply automatic formatting and lint fixes
	@gofmt -w .
	@for dir in $(MODULE_DIRS); do (cd $$dir && $(CURDIR)/$(GOLANGCI) run --fix ./...); done

.PHONY: vuln
vuln: ## scan reachable code for known vulnerabilities; VULN_REQUIRED=1 fails if it cannot
	@.ci/vuln $(GOVULNCHECK)

.PHONY: bench
bench: bench-forwarder ## compare the forwarder, outbox and inbox with bare loops; see docs/design/performance.md
	@go test -C examples/shop -run '^$$' -bench Append -benchtime 2s -timeout 10m ./test
	@go test -C examples/shop -run '^$$' -bench InsertCost -benchtime 1x -timeout 20m ./test
	@BENCH_EVENTS=$(BENCH_EVENTS) go test -run '^$$' -bench Inbox -benchtime 1x -timeout 20m ./inbox

.PHONY: bench-forwarder
bench-forwarder: ## benchmark only the forwarder; filter with BENCH=Receipts; see internal/test/bench/doc.go
	@.ci/need
	@go test -run '^$$' -bench '$(BENCH)' -benchtime 1x -timeout 2h ./internal/test/bench

.PHONY: soak
soak: ## run the fault-injection tests with SOAK=10 times as many rounds
	@OUTBOX_CDC_SOAK=$(SOAK) TEST_TIMEOUT=90m TEST_FLAGS='-run $(SOAK_TESTS)' TEST_PACKAGES='$(E2E)/... ./inbox' .ci/test

.PHONY: soak-chain
soak-chain: ## look for losses and leaks from producer to consumer, for SOAK_DURATION=30m; repeat with SOAK_SEED=n
	@.ci/need
	@OUTBOX_CDC_TEST_SEED=$(SOAK_SEED) go test -tags soak -count=1 -v -parallel 2 -timeout 0 -run TestSoak $(E2E)/soak -soak-duration $(SOAK_DURATION)

# The seeds mostly wait for timeouts, so several run on each processor.
.PHONY: soak-operations
soak-operations: SEEDS ?= 20
soak-operations: ## apply random operations and follow the hints, for SEEDS=20, from a random seed or from FIRST_SEED=n
	@OUTBOX_CDC_OPERATIONS_SEED=$(FIRST_SEED) OUTBOX_CDC_OPERATIONS_SEEDS=$(SEEDS) TEST_TIMEOUT=0 \
		TEST_FLAGS='-tags soak -parallel 5 -run TestRandomOperations' TEST_PACKAGES=$(E2E)/operations .ci/test

.PHONY: sim
sim: SEEDS ?= 10000
sim: ## run the forwarder simulation with SEEDS=10000, from a random seed or from FIRST_SEED=n
	@.ci/sim $(FIRST_SEED) $(SEEDS)

.PHONY: fuzz
fuzz: ## run each fuzz test for FUZZTIME=10m
	@for package in $$(go list ./...); do \
		for name in $$(go test -list '^Fuzz' $$package | grep '^Fuzz' || true); do \
			echo "== $$package $$name"; \
			go test -run '^$$' -fuzz "^$$name\$$" -fuzztime $(FUZZTIME) $$package; \
		done; \
	done

.PHONY: golden
golden: ## regenerate the golden files and docs/reference/cli.md
	@.ci/need
	go test ./decode -count=1 -run TestRecordings -update
	go test ./internal/cli -count=1 -run TestGolden -update

.PHONY: completions
completions: build ## write the shell completion scripts to bin/completions
	@mkdir -p bin/completions
	@for shell in bash fish zsh; do $(BIN) completion $$shell >bin/completions/outbox-cdc.$$shell; done

.PHONY: notices
notices: ## write the license notices of the linked modules to bin/THIRD_PARTY_NOTICES
	@mkdir -p bin
	@.ci/notices >bin/THIRD_PARTY_NOTICES

.PHONY: release
release: GOFLAGS += -buildvcs=$(VCS)
release: $(GORELEASER) ## build a snapshot of the archives, packages and images; publishes nothing
	@if docker info >/dev/null 2>&1; then \
		$(GORELEASER) release --snapshot --clean; \
	else \
		$(GORELEASER) release --snapshot --clean --skip=docker; \
		echo 'release: IMAGE SKIPPED: no Docker engine is reachable; the archives and packages are in dist'; \
		echo 'hint: start Docker, or run: make image DOCKER=podman'; \
	fi

.PHONY: image
image: ## build the container image outbox-cdc:VERSION from source, with DOCKER=docker or podman
	$(DOCKER) build --build-arg VERSION=$(VERSION) -t outbox-cdc:$(VERSION) .

.PHONY: clean
clean: ## remove build output and installed tools
	rm -rf bin .bin dist

$(GOLANGCI):
	@echo "building golangci-lint $(GOLANGCI_VERSION); this takes a few minutes the first time"
	@GOBIN=$(CURDIR)/.bin go install github.com/golangci/golangci-lint/v2/cmd/golangci-lint@$(GOLANGCI_VERSION)
	@mv .bin/golangci-lint $@

$(GOVULNCHECK):
	@GOBIN=$(CURDIR)/.bin go install golang.org/x/vuln/cmd/govulncheck@$(GOVULNCHECK_VERSION)
	@mv .bin/govulncheck $@

$(DEPLOY_TOOLS_STAMP):
	@command -v micromamba >/dev/null || { printf 'micromamba is missing\nhint: install it, and put it on PATH\n' >&2; exit 1; }
	@echo "installing the tools of test-deploy from conda-forge into $(DEPLOY_TOOLS)"
	@rm -rf $(DEPLOY_TOOLS)
	@micromamba create -q -y -p $(CURDIR)/$(DEPLOY_TOOLS) -c conda-forge actionlint shellcheck docker-compose \
		etcd kubernetes-server kubernetes-client goreleaser=$(GORELEASER_VERSION:v%=%)
	@touch $@

.bin/goreleaser-$(GORELEASER_VERSION):
	@echo "building goreleaser $(GORELEASER_VERSION); this takes a few minutes the first time"
	@GOBIN=$(CURDIR)/.bin go install github.com/goreleaser/goreleaser/v2@$(GORELEASER_VERSION)
	@mv .bin/goreleaser $@
