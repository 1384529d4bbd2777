# Shortcuts for common commands. CI runs .ci/run.
VERSION ?= $(shell git describe --tags --always --dirty 2>/dev/null || echo dev)

.PHONY: build help test-short test test-e2e lint check check-container soak demo fuzz bench bench-compare bench-scale docs screenshots site
build: ## the static binary, ./posthouse
	CGO_ENABLED=0 go build -trimpath -ldflags '-s -w -X github.com/posthouse/posthouse/cmd/posthouse/internal/cli.Version=$(VERSION)' -o posthouse ./cmd/posthouse
help: ## list these targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "%-14s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
test-short: ## the tests for the edit loop, without the slow ones
	go test -short ./...
test: ## the default tests, as in the README
	go test ./...
test-e2e: ## the default tests, and the end-to-end tests that need only Go
	go test -tags e2e ./...
lint: ## golangci-lint and the other static checks
	bash .ci/run lint
check: ## the CI gate
	bash .ci/run
# The gate installs packages and creates network namespaces and containers, so it needs root in a privileged container. It works on
# a copy of the checkout, so that root leaves no files in yours. A volume keeps Go's caches between runs.
# DOCKER_FLAGS passes further flags to `docker run`, for example the settings of a proxy.
GATE_IMAGE ?= golang:1.27-bookworm
check-container: ## the CI gate in a Debian 12 container; needs only Docker; STEPS="lint unit" selects steps
	@test -d .git || { echo 'run this in a clone: the container cannot reach the repository of a worktree' >&2; exit 2; }
	docker run --rm --init --privileged --shm-size 8g --volume /var/lib/docker --volume "$(CURDIR):/checkout:ro" \
		--volume posthouse-gate-cache:/cache --env GOCACHE=/cache/build --env GOMODCACHE=/cache/modules $(DOCKER_FLAGS) \
		$(GATE_IMAGE) sh -c 'cp -R /checkout /src && cd /src && bash .ci/run $(if $(STEPS),install $(STEPS))'
soak: ## the whole soak, over 6 hours; CONTRIBUTING.md names a short one
	bash .ci/run soak
demo: ## three nodes, a killed leader, nothing lost
	go run ./cmd/posthouse demo
fuzz: ## a minute of fuzzing
	bash .ci/run soak fuzz
bench: ## the benchmarks that have a bound; ARGS=-help lists them
	go run ./test/bench $(ARGS)
bench-compare: ## Posthouse beside NATS and RabbitMQ 4, about 45 minutes; needs root; draws compare.svg; ARGS=-help lists the flags
	go -C test/compare run . -chart compare.svg $(ARGS)
bench-scale: ## rates and memory as backlog, subscriptions and message size grow; takes ARGS too
	go -C test/compare run . scale $(ARGS)
docs: ## regenerate the reference pages in deploy/docs
	POSTHOUSE_TEST_UPDATE=1 go test -tags e2e -count=1 -run 'Reference$$' ./cmd/...
	POSTHOUSE_TEST_UPDATE=1 go test -tags e2e -count=1 -run 'Reference$$' ./test/compat # it reads those pages
screenshots: ## regenerate the console's pictures in deploy/docs, about 3 minutes; needs chromium
	POSTHOUSE_TEST_UPDATE=1 go -C test/e2e/console test -count=1 -v -run '^TestScreenshots$$' .
site: ## the documentation site, in ./dist/site; needs Go, mkdocs and mkdocs-material
	mkdocs build

.PHONY: image up
image: ## the container image, posthouse:local
	VERSION=$(VERSION) deploy/image/build $(IMAGE)
up: ## three nodes with TLS and logins, in Docker Compose
	deploy/compose/up

# GoReleaser replaces ./dist. The umask lets the image's user run the binary.
# A release uses the version that deploy/packages/tools pins. `make packages` prefers an installed one, to save the compilation.
TOOL = CGO_ENABLED=0 go -C deploy/packages/tools tool -n
PINNED_GORELEASER = { echo 'Compiling GoReleaser, which takes many minutes the first time.' >&2 && $(TOOL) goreleaser; }
FIND_GORELEASER = $(PINNED_GORELEASER)
GORELEASER = umask 022 && goreleaser=$$($(FIND_GORELEASER)) && "$$goreleaser" release --clean
WITH_SBOM = cyclonedx=$$($(TOOL) cyclonedx-gomod) && PATH=$$(dirname "$$cyclonedx"):$$PATH &&

.PHONY: packages snapshot release
packages: export PACKAGES_ONLY = true
packages: FIND_GORELEASER = command -v goreleaser || $(PINNED_GORELEASER)
packages: ## deb and rpm for amd64 and arm64, in ./dist; first compiles GoReleaser for many minutes, unless it is installed
	$(GORELEASER) --snapshot --skip=archive,docker,sbom,sign
snapshot: ## a whole release in ./dist, not published; needs Docker, and Python with pip, setuptools and wheel
	$(WITH_SBOM) $(GORELEASER) --snapshot --skip=sign
	cp deploy/packages/generated/*.whl dist
release: ## build and publish the tagged commit; the release workflow runs this
	@test -n "$$MAINTAINER" || { echo 'set MAINTAINER to "Name <address>"; see "Before the first release" in CONTRIBUTING.md' >&2; exit 2; }
	$(WITH_SBOM) $(GORELEASER)
