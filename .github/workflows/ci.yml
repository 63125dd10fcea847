# Every check is a make target, so a failure can be reproduced locally with the same command.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call: # Before a release.

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  make:
    name: make ${{ matrix.target }}
    # This image includes a C compiler and the PostgreSQL server binaries.
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        target:
          - lint
          - vuln VULN_REQUIRED=1
          - build test-quick
          - release
          - test test-slow
          - test-commands test-guides test-huge
          - sim SEEDS=2000 FIRST_SEED=1
          - soak-operations SEEDS=5 FIRST_SEED=1
          - test-deploy
          - test-examples
          - test-race
          - test-matrix POSTGRES=14 NATS=
          - test-matrix POSTGRES=18 NATS=
          - test-matrix POSTGRES= NATS=v2.12.15
          - test-matrix POSTGRES= NATS=v2.14.0
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - uses: actions/setup-go@v6
        with:
          # go.mod names the first release of this series, which has none of the security fixes.
          go-version: "1.26"
          check-latest: true

      - uses: mamba-org/setup-micromamba@v2
        if: startsWith(matrix.target, 'test-matrix') || matrix.target == 'test-deploy'

      - run: sudo apt-get update && sudo apt-get install -y pgbouncer
        if: startsWith(matrix.target, 'test')

      - run: sudo apt-get install -y prometheus
        if: matrix.target == 'test-deploy'

      - run: sudo apt-get install -y python3-django python3-psycopg2 ruby-activerecord ruby-pg
        if: matrix.target == 'test-examples'

      - run: make ${{ matrix.target }}

  compose:
    name: make test-compose
    # This image includes a Docker engine.
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - run: make test-compose

  ha:
    name: make test-ha
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    # As root on Debian, the target installs its servers. The init process reaps killed postmasters.
    container:
      image: golang:1.26-bookworm
      options: --init --shm-size 1g
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - run: make test-ha
        env:
          GOFLAGS: -buildvcs=false # The checkout belongs to another user.
