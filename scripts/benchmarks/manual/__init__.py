"""`scripts/bench.py manual`: runs the benchmarks of docs/performance.md, and rewrites the page's tables.

command    the run: which sections, in what order, and what happens if one fails
sections   the commands of each section, with their sizes
views      which figures of a command's output the page shows
tables     reads the tables that the commands print, and writes them as Markdown
blocks     the markers around generated text
page       writes the page, and records the machine and the release
readme     the README's figures, which come from the page
"""
