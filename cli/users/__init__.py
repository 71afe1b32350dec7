"""`allsource users ...`: changes the file that says who may do what, and makes tokens.

`edit` changes its text, `given` makes grants of options, and words of grants (both pure). `files` finds,
reads and replaces the file. `command` is what people type.

What may not be here: what a grant means, and how a node goes by the file (`node.admission`).

Trade-offs. People write in this file too, so a command changes the lines that it has to, and leaves
comments and order alone. What it is about to write it reads again, and compares with what was meant: where
the file is written in a way that `edit` does not know, it says so and changes nothing.

A token is shown once. The file has its digest, and nobody can make it out of that.
"""
