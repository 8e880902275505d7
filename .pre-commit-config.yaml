# Checks before each commit: `make hooks` installs them. They use the tools in .venv, so they agree with CI.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: Python lints
        entry: .venv/bin/ruff check --force-exclude --fix
        language: system
        types_or: [python, pyi]
      - id: ruff-format
        name: Python format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types_or: [python, pyi]
      - id: cargo-fmt
        name: Rust format
        entry: cargo fmt --all
        language: system
        types: [rust]
        pass_filenames: false
      - id: registry
        name: generated lists
        entry: .venv/bin/python -m tools.registry --check
        language: system
        files: registry
        pass_filenames: false
      - id: workflows
        name: GitHub workflows
        entry: tools/check_workflows.sh
        language: system
        files: ^\.github/workflows/
