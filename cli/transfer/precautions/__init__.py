"""What `import` checks beyond its contract (docs/guarantees.md): whether a row is stored under another id.

Whether two equal rows without an id are one event cannot be decided. These checks guess, and are best
effort (rule 140). They stay because released programs rely on their rejections. **They get no new rules**:
a row that they miss, or reject in error, is not a fault. The remedy is `--id`.

The import uses them only through `interface`.

Modules
    interface      `Precautions`
    resembling     rejects an input whose rows resemble stored events
    repeats        compares rows and events for that (pure)
    input_mark     records the options that have read an input
    id_changes     detects a change of `--id`
    forgotten      finds the deleted rows whose ids the cluster no longer knows
    loose_times    the times that some `--time-format` can have read in a row (pure)
    text_encodings the stream names that another `--encoding` has read (pure)
"""
