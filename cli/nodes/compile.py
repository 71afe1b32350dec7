"""`allsource compile`: builds the hot paths of the installed package (`node.compiled`)."""

import click

from allsource.cli.output import note, say
from allsource.node.compiled import building, loading


@click.command("compile")
def compile_nodes() -> int:
    """Compile this installation for faster nodes.

    Needs Linux, a C compiler, Python's headers, the extra `compile`, and write access to the installed
    package. Run it again after each upgrade. The exit status is 3 without a compiler or headers.
    """
    if not loading.place().is_dir() and (status := building.run()):
        return status
    say(f"Compiled: {loading.place()}")
    if loading.is_wanted():
        say("Nodes that start from now on use this build; `allsource status` shows which do.")
    else:
        note(f"allsource: warning: nodes ignore the build while {loading.PURE_VARIABLE} is set")
    return 0
