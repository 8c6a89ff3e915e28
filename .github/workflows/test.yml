# The targets of `.ci/run`, side by side, and the check of licences.
name: test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  make:
    strategy:
      fail-fast: false
      matrix:
        arguments: [verify, test, count-functions, test-operator, deny]
    uses: ./.github/workflows/make.yml
    with:
      arguments: ${{ matrix.arguments }}
