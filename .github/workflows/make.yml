# Runs make on a new machine, for the other workflows. The targets install what else they need.
name: make

on:
  workflow_call:
    inputs:
      arguments:
        type: string
        required: true
      as-root:
        description: For tests that need namespaces, control groups or ptrace, which Ubuntu denies to users
        type: boolean
        default: false

jobs:
  make:
    runs-on: ubuntu-24.04
    env:
      ARGUMENTS: ${{ inputs.arguments }}
      CARGO_INCREMENTAL: "0"
    steps:
      - uses: actions/checkout@v7
        with:
          # Tests take released programs from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: actions/setup-go@v7
        with:
          go-version-file: client/go/go.mod
          cache-dependency-path: client/go/go.sum
      - run: rustup toolchain install
      - name: make ${{ inputs.arguments }}
        env:
          AS_ROOT: ${{ inputs.as-root }}
        run: |
          read -r -a command <<<"make $ARGUMENTS"
          if [ "$AS_ROOT" = true ]; then
            command=(sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" "${command[@]}")
          fi
          "${command[@]}"
