# Sourced by the other scripts. `ensure_venv` creates .venv in the checkout with exactly the packages that
# requirements.lock pins, so the scripts run on a machine that has only Python.

set -euo pipefail

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd -P)
VENV=$ROOT/.venv

# Most container images disable the bytecode cache. Each node would then compile all its imports at every
# start, which takes about 50% longer. Enable the cache, and keep it out of the source tree.
unset PYTHONDONTWRITEBYTECODE
export PYTHONPYCACHEPREFIX=$VENV/pycache

fail() {
    printf '%s: %s\n' "${0##*/}" "$*" >&2
    exit 1
}

is_new_enough() {
    "$1" -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null
}

# Whether .venv can be updated instead of recreated. One that was moved cannot: its
# scripts refer to the interpreter by its old path.
usable() {
    is_new_enough "$1" && "$1" -m pip --version >/dev/null 2>&1 &&
        [[ "$(tail -n 1 "$VENV/stamp" 2>/dev/null || printf '%s' "$ROOT")" == "$ROOT" ]]
}

# Whether .venv has a different Python version than $PYTHON.
is_other_python() {
    [[ -n "${PYTHON-}" ]] && is_new_enough "$PYTHON" &&
        [[ "$(version_of "$PYTHON")" != "$(version_of "$VENV/bin/python")" ]]
}

version_of() {
    "$1" -c 'import sys; print(sys.version)' 2>/dev/null || true
}

# The Python to make .venv with: $PYTHON if it is set, else the first that is new enough.
find_python() {
    local candidate
    for candidate in ${PYTHON:-python3 python3.14 python3.13 python3.12 python3.11}; do
        if is_new_enough "$candidate"; then
            printf '%s' "$candidate"
            return
        fi
    done
    fail "needs Python 3.11 or newer; ${PYTHON:-python3} is $("${PYTHON:-python3}" -V 2>&1 || true)" \
        "(PYTHON=/path/to/python names another)"
}

# The inputs of .venv: the lock file, the package metadata and the checkout's path.
wanted_stamp() {
    cksum <"$ROOT/scripts/requirements.lock"
    cksum <"$ROOT/pyproject.toml"
    printf '%s\n' "$ROOT"
}

make_venv() {
    local python
    python=$(find_python)
    if is_other_python || ! usable "$VENV/bin/python"; then
        "$python" -m venv --clear "$VENV" ||
            fail "cannot make $VENV; does $python have the modules venv and ensurepip (Debian: python3-venv)?"
    fi
    # The lock file lists the build, runtime and development packages with all their dependencies, so pip
    # resolves nothing, and CI and every developer run the same versions. They also run the same files:
    # the lock file has a hash for each, and pip rejects a file without one.
    export PIP_DISABLE_PIP_VERSION_CHECK=1
    "$VENV/bin/python" -m pip install --quiet --no-deps --require-hashes \
        -r "$ROOT/scripts/requirements.lock" ||
        fail "cannot install what scripts/requirements.lock pins; pip's message is above"
    "$VENV/bin/python" -m pip install --quiet --no-deps --no-build-isolation -e "$ROOT" ||
        fail "cannot install allsource itself; pip's message is above"
}

ensure_venv() {
    local wanted
    wanted=$(wanted_stamp)
    if [[ "$(cat "$VENV/stamp" 2>/dev/null)" != "$wanted" ]] || is_other_python; then
        printf 'Setting up %s (this once) ...\n' "$VENV" >&2
        make_venv
        printf '%s\n' "$wanted" >"$VENV/stamp"
    fi
}
