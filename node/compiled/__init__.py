"""The append and read paths as machine code, compiled by mypyc from the same source.

A node uses a build only if it matches the source and the interpreter exactly. Otherwise it runs the Python
source, which behaves the same but is slower. No other process loads a build: compiled code raises a bare
`TypeError` for an argument of the wrong type, where the client and the embedded store give a clear error.

    modules    which modules are compiled, and the rules that their source must follow
    loading    finds the build for this source, and makes a process import it
    lowering   rewrites the copy of the source that mypyc reads
    structs    run-time support for lowered classes
    building   copies the source, and runs mypyc and the C compiler (`allsource compile`)

All modules form one library, so that they call each other directly. As a result, any change recompiles all
of them. This package imports nothing else from allsource, because it runs before the rest is imported.
"""
