# Publishes a version when its tag is pushed. CONTRIBUTING.md describes the procedure.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+*"]

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  publish:
    needs: ci
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    permissions:
      contents: write # Create the release.
      packages: write # Push the image.
    env:
      REGISTRY: ${{ vars.REGISTRY }}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # GoReleaser reads the tags.
          persist-credentials: false

      - name: Check that the changelog dates this version
        if: ${{ !contains(github.ref_name, '-') }}
        run: grep -E "^## ${GITHUB_REF_NAME#v} \([0-9]{4}-[0-9]{2}-[0-9]{2}\)$" CHANGELOG.md

      - name: Check that module outbox has the same version
        run: test "$(git rev-parse "outbox/$GITHUB_REF_NAME^{commit}")" = "$(git rev-parse HEAD)"

      - name: Name the image
        run: echo "IMAGE=${REGISTRY:?set this repository variable; see CONTRIBUTING.md}/${GITHUB_REPOSITORY,,}" >>"$GITHUB_ENV"

      - uses: actions/setup-go@v6
        with:
          go-version: "1.26"
          check-latest: true
          cache: false # Build only from verified sources.

      - uses: docker/login-action@v3
        with:
          registry: ${{ env.REGISTRY }}
          username: ${{ github.actor }}
          password: ${{ github.token }}

      - uses: goreleaser/goreleaser-action@v6
        with:
          version: v2.11.2 # The same as GORELEASER_VERSION in the Makefile.
          args: release --clean
        env:
          GITHUB_TOKEN: ${{ github.token }}
          GORELEASER_CURRENT_TAG: ${{ github.ref_name }} # The commit also has the tag of module outbox.
