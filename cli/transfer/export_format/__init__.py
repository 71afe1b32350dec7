"""The format of an export (docs/reference/export-format.md).

Modules
    lines          encodes an event, a deletion or a timer as a lossless line (pure)
    layout         separates the white space of JSON from its content (pure)
    sections       reads and writes export files, plain or zstd
    blanking       removes erased data from a file's lines
    completeness   detects missing lines (pure)
    parquet        writes an export as Parquet files
"""
