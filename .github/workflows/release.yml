# Builds the release of a tag, and keeps its files with the run. It publishes nothing.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  release:
    uses: ./.github/workflows/make.yml
    with:
      arguments: release TAG=${{ github.ref_name }}
      keep: dist
