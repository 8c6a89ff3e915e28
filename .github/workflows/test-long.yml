# Parts of `make test-long`: these every week, and any one on request.
name: test-long

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:
    inputs:
      part:
        description: A part or step of make test-long
        required: true

permissions:
  contents: read

jobs:
  weekly:
    if: github.event_name == 'schedule'
    strategy:
      fail-fast: false
      matrix:
        part: [remaining, sim, model, faults, upgrade]
    uses: ./.github/workflows/make.yml
    with:
      arguments: test-long PART=${{ matrix.part }}
  requested:
    if: github.event_name == 'workflow_dispatch'
    uses: ./.github/workflows/make.yml
    with:
      arguments: test-long PART=${{ inputs.part }}
