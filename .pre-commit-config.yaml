# The hooks use the pinned tools in .venv, which .ci/quick creates. To enable them: pre-commit install
minimum_pre_commit_version: "4.4"
default_install_hook_types: [pre-commit, pre-push]
default_stages: [pre-commit]
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --force-exclude
        language: unsupported
        files: \.pyi?$
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: unsupported
        files: \.pyi?$
      - id: mypy
        name: mypy
        entry: .venv/bin/mypy
        language: unsupported
        files: \.pyi?$|^pyproject\.toml$
        pass_filenames: false
      - id: quick
        name: .ci/quick
        entry: .ci/quick
        language: unsupported_script
        stages: [pre-push]
        always_run: true
        pass_filenames: false
