"""`scripts/simulate --compiled`: runs the same schedules on the compiled code that nodes use."""

import sys

import tests.compiled  # noqa: F401  # before anything imports what is compiled
from tests.simulation.__main__ import main

if __name__ == "__main__":
    sys.exit("machine code takes no mutants" if any("--mutant" in word for word in sys.argv) else main())
