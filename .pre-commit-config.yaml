# The quick part of scripts/test, before each commit, with the versions that scripts/locks/requirements.lock pins.
repos:
  - repo: local
    hooks:
      - id: format
        name: format
        entry: scripts/tool ruff format --check
        language: system
        types: [python]
        require_serial: true
      - id: lint
        name: lint
        entry: scripts/tool ruff check --quiet
        language: system
        types: [python]
        require_serial: true
      - id: types
        name: types
        entry: scripts/tool mypy --no-error-summary
        language: system
        types: [python]
        pass_filenames: false
