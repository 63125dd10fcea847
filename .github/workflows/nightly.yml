# Runs the random tests with seeds that no earlier run has used. CI always uses the same seeds.
name: Nightly

on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  random:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        include:
          - { name: simulator, target: sim SEEDS=200000 }
          - { name: operations, target: soak-operations SEEDS=40 }
          - { name: fuzz, target: fuzz FUZZTIME=10m }
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - uses: actions/setup-go@v6
        with:
          go-version: "1.26"
          check-latest: true

      # Each run has a million seeds of its own. The log names each failing seed, and the command that repeats it.
      - name: Run the tests
        shell: bash # This enables pipefail.
        run: make ${{ matrix.target }} FIRST_SEED=$((1000000000 + GITHUB_RUN_NUMBER * 1000000)) 2>&1 | tee nightly.log

      # A fuzz test has no seed, and saves its failing input instead.
      - name: Keep the log and the failing inputs
        if: ${{ failure() || cancelled() }}
        uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.name }}
          retention-days: 90
          path: |
            nightly.log
            **/testdata/fuzz/
