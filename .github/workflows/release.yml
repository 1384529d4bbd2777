# Publishes a release and the documentation site when a version is tagged. See "Releasing" in CONTRIBUTING.md.
name: release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+", "v[0-9]+.[0-9]+.[0-9]+-rc.[0-9]+"]

permissions:
  contents: read

jobs:
  release:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    permissions:
      contents: write
      packages: write
      id-token: write # Cosign signs with this workflow's identity
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # GoReleaser reads the tags
      - uses: actions/setup-go@v7
        with:
          go-version: "~1.27.5" # the newest 1.27.x, but never older than the version in SECURITY.md
          check-latest: true
          cache: false # a release uses nothing that another workflow has written
      - uses: sigstore/cosign-installer@v4.1.4
      - run: sudo apt-get update && sudo apt-get install -y python3-pip python3-setuptools python3-wheel
      - name: Build and publish
        env:
          GITHUB_TOKEN: ${{ github.token }}
          MAINTAINER: ${{ vars.PACKAGE_MAINTAINER }}
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$GITHUB_TOKEN"
          make release

  site:
    needs: release
    if: ${{ !contains(github.ref_name, '-rc.') }}
    runs-on: ubuntu-latest
    timeout-minutes: 15
    permissions:
      contents: read
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deploy.outputs.page_url }}
    steps:
      - uses: actions/checkout@v7
      - name: Build the site with Debian 12's MkDocs, as the gate does
        run: |
          docker run --rm --volume "$PWD:/src" --workdir /src golang:1.27-bookworm sh -ec '
            apt-get update
            apt-get install -y --no-install-recommends make mkdocs mkdocs-material python3-pygments python3-pymdownx
            make site'
      - uses: actions/upload-pages-artifact@v5
        with:
          path: dist/site
      - id: deploy
        uses: actions/deploy-pages@v5
