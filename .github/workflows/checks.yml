# Runs the gate on every change. Nightly and release builds run the parts of `.ci/run full` in parallel.
name: checks

on:
  pull_request:
  push:
    branches: [main]
    tags: ["v*"]
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

defaults:
  run:
    shell: bash

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        env:
          IS_FULL: ${{ github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' || github.ref_type == 'tag' }}
        run: |
          parts='["gate"]'
          [ "$IS_FULL" = false ] || parts=$(.ci/run --list | jq --raw-input . | jq --slurp --compact-output .)
          echo "parts=$parts" >>"$GITHUB_OUTPUT"

  part:
    name: ${{ matrix.part }}
    needs: list
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # versioning and upgrade tests need the full history
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: actions/setup-go@v6
        with:
          go-version-file: client/go/go.mod
          cache: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: sudo apt-get update --quiet # tools.mk unpacks some system packages
      - name: Create a Kubernetes cluster
        if: ${{ matrix.part == 'kubernetes' }}
        run: |
          kind create cluster --kubeconfig "$RUNNER_TEMP/kubeconfig" --wait 3m
          echo "TEST_KUBECONFIG=$RUNNER_TEMP/kubeconfig" >>"$GITHUB_ENV"
          echo "TEST_LOAD_IMAGES=kind load image-archive" >>"$GITHUB_ENV"
      - run: .ci/run "$PART"
        env:
          PART: ${{ matrix.part }}
          PLANTED_SINCE: "" # all planted bugs, as in `.ci/run full`
      - name: Warn about skipped checks
        run: sed -n -E 's/^(NOT TESTED|INCOMPLETE)/::warning::&/p' build/times/parts.txt
      - uses: actions/upload-artifact@v7
        if: ${{ !cancelled() }}
        with:
          name: times-${{ matrix.part }}
          path: build/times
      - uses: actions/upload-artifact@v7
        if: ${{ failure() || cancelled() }}
        with:
          name: logs-${{ matrix.part }}
          path: build/ci

  # A smoke test on a real Mac. It is not a required check, because macOS has only been simulated so far.
  macos:
    runs-on: macos-15
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - run: make demo

  # A single status check for branch protection, independent of the matrix.
  all:
    needs: part
    if: ${{ always() }}
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - run: test "$RESULT" = success
        env:
          RESULT: ${{ needs.part.result }}
