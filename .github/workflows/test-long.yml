# Parts of `make test-long`: these every week, and any one on request.
name: test-long

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:
    inputs:
      part:
        description: A part of make test-long, such as "faults" or "faults ONLY=3"
        required: true

permissions:
  contents: read

jobs:
  weekly:
    if: github.event_name == 'schedule'
    strategy:
      fail-fast: false
      matrix:
        # The first command of a part has its slow Rust tests. The rest of the last three needs more disk or other packages.
        part: [sim, model, faults, data, backups, security, upgrade, load ONLY=1, clients ONLY=1, etcd ONLY=1]
    uses: ./.github/workflows/make.yml
    with:
      arguments: test-long PART=${{ matrix.part }}
      as-root: true
  requested:
    if: github.event_name == 'workflow_dispatch'
    uses: ./.github/workflows/make.yml
    with:
      arguments: test-long PART=${{ inputs.part }}
      as-root: true
