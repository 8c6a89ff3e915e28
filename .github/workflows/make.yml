# Runs make on a new machine, for the other workflows. The targets install what else they need.
name: make

on:
  workflow_call:
    inputs:
      arguments:
        type: string
        required: true
      keep:
        description: A folder that is kept with the run
        type: string

jobs:
  make:
    runs-on: ubuntu-24.04
    env:
      ARGUMENTS: ${{ inputs.arguments }}
      CARGO_INCREMENTAL: "0"
    steps:
      - uses: actions/checkout@v5
        with:
          # Tests take released programs from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: actions/setup-go@v6
        with:
          go-version-file: client/go/go.mod
          cache-dependency-path: client/go/go.sum
      - run: rustup toolchain install
      - name: make ${{ inputs.arguments }}
        run: |
          read -r -a arguments <<<"$ARGUMENTS"
          make "${arguments[@]}"
      - if: inputs.keep
        uses: actions/upload-artifact@v4
        with:
          name: ${{ inputs.keep }}
          path: ${{ inputs.keep }}
          if-no-files-found: error
