"""The paths of appends and reads as machine code, made by mypyc from the very same source.

A node process runs them if there is a build of exactly its source for its interpreter. Else it runs Python,
and does the same more slowly. No other process loads them: compiled code answers an argument of the wrong
type with a `TypeError`, where the client and the embedded store have a sentence for it.

What lives here
    modules        which modules are compiled, and how they must be spelled
    loading        where the build of this source lies, and how a process comes to use it
    lowering       what is changed in the copy that mypyc reads · structs   what a `NativeStruct` becomes
    building       copy, mypyc, C compiler: what `scripts/compile` does

Trade-offs. All modules are one library, so that they call each other directly; any change compiles all of
them again. Nothing here imports the rest of allsource: it runs before that is imported.
"""
