"""Events out of a running cluster and into one, as lines: `allsource tail`, `export` and `import`.

choice       which events are meant, where to begin, and where the end is now
newest       the last events that there are
tail         `allsource tail`
lines        an event as a line from which the same event can be made again (pure)
sections     an export's file: sections that end with a cursor, plain or zstd
export       `allsource export`
inflow       a file or a pipe as lines, read ahead within bounds
storing      events into their streams: in order, at the versions that they had, once
load         `allsource import`
pace         how far it is, on standard error
"""
