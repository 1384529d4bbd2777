# Runs the gate on pull requests and the soak every night. See test/README.md.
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
  RUN_IN_DEBIAN: >-
    docker run --rm --init --privileged --shm-size 8g --env CI --env POSTHOUSE_TEST_SEED
    --volume /var/lib/docker --volume ${{ github.workspace }}:/src --workdir /src golang:1.26-bookworm

jobs:
  gate:
    if: github.event_name == 'pull_request' || github.event_name == 'push'
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: $RUN_IN_DEBIAN bash .ci/run

  soak:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 300
    env:
      POSTHOUSE_TEST_SEED: ${{ inputs.seed }}
    steps:
      - uses: actions/checkout@v4
      - run: $RUN_IN_DEBIAN bash .ci/run soak
      - name: Save the inputs that fuzzing found
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: fuzz-inputs
          path: "**/testdata/fuzz/**"
          if-no-files-found: ignore
