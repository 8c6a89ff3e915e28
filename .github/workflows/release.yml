# Builds the release of a tag, and keeps its files with the run. It publishes nothing.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  release:
    runs-on: ubuntu-24.04
    # A program needs the glibc that it was built with, or a newer one, and releases must run on Debian 12.
    container: rust:bookworm
    env:
      CARGO_INCREMENTAL: "0"
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      # The builds of Python that setup-python installs are for Ubuntu.
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - name: Install Python
        run: |
          micromamba create -q -y -p /opt/python --override-channels -c conda-forge python=3.15
          echo /opt/python/bin >>"$GITHUB_PATH"
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - run: rustup toolchain install
      # The checkout belongs to the runner's user, and the container runs as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make release TAG="$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v7
        with:
          name: dist
          path: dist
          if-no-files-found: error
