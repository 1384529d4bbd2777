# Runs the gate on pull requests, and the soak and govulncheck every night. See test/README.md.
name: ci

on:
  pull_request:
  push:
    branches: [main]
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
    inputs:
      seed:
        description: Seed of a soak to replay. Leave it empty for a fresh one.

permissions:
  contents: read

env:
  # The tests use Debian 12's client libraries, network namespaces and a Docker daemon of their own.
  # The checkout does not belong to the container's user, so Git must be told to trust it.
  RUN_IN_DEBIAN: >-
    docker run --rm --init --privileged --shm-size 8g --env CI --env POSTHOUSE_TEST_SEED
    --env GIT_CONFIG_COUNT=1 --env GIT_CONFIG_KEY_0=safe.directory --env GIT_CONFIG_VALUE_0=/src
    --volume /var/lib/docker --volume ${{ github.workspace }}:/src --workdir /src golang:1.27-bookworm

jobs:
  gate:
    if: github.event_name == 'pull_request' || github.event_name == 'push'
    runs-on: ubuntu-latest
    timeout-minutes: 60 # the container starts without packages or a build cache
    steps:
      - uses: actions/checkout@v7
      - run: $RUN_IN_DEBIAN bash .ci/run

  # Fails if the binary or the Go client calls code with a known vulnerability.
  govulncheck:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-go@v7
        with:
          go-version: "~1.27.5"
          check-latest: true # the Go that a release would use
      - run: CGO_ENABLED=0 go run golang.org/x/vuln/cmd/govulncheck@v1.11.0 ./cmd/posthouse ./waypoint/client

  soak-steps:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    outputs:
      steps: ${{ steps.list.outputs.steps }}
    steps:
      - uses: actions/checkout@v7
      - id: list
        run: echo "steps=$(bash .ci/run soak-steps)" >> "$GITHUB_OUTPUT"

  # Each step is a job of its own, so that one failure or timeout hides no other.
  soak:
    needs: soak-steps
    name: soak ${{ matrix.step }}
    runs-on: ubuntu-latest
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(needs.soak-steps.outputs.steps) }}
    env:
      POSTHOUSE_TEST_SEED: ${{ inputs.seed }}
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # the step upgrade builds the previous release
      - run: $RUN_IN_DEBIAN bash .ci/run soak install ${{ matrix.step }}
      - name: Save the inputs that fuzzing found, and the histories and logs of random tests
        if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.step }}-results
          path: |
            **/testdata/fuzz/**
            system-results
            endurance-results
          if-no-files-found: ignore
