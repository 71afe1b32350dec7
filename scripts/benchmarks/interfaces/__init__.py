"""`scripts/bench.py interfaces`: the CPU time of each feature through each interface.

command    the run: which rows, at which sizes, on which checkouts
report     the figures of a row, and their tables
side       the process that measures one checkout, with that checkout's Python
rows       what a row is, and the list of all rows
features   the rows, by interface
samples    the events
setup      the stores and files that rows share
meter      the CPU time and memory of running processes
programs   the same for a program from its start to its end, with the help of `launcher`

The previous release's Python runs these files too, so they use only what both releases have.
"""
