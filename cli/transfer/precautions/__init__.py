"""What `import` checks beyond its contract (docs/guarantees.md): whether a row is stored under another id.

Whether two equal rows without an id are one event cannot be decided. These checks guess, and are best
effort (rule 140). They stay because released programs rely on their rejections. **They get no new rules**:
a row that they miss, or reject in error, is not a fault. The remedy is `--id`.

Each stream's derived ids form a chain. The rows A, B get `a = derived_id(NO_ID, A)` and `derived_id(a, B)`,
so a row inserted before A changes both ids. A row is *missing* if its stream has neither its id nor an
undeleted copy of it. A stream *has lost* events if its first ones are deleted. A row is stored *wrapped* if
the whole row is the event's data, and *unwrapped* if only its field `data` is.

Modules
    interface      `Precautions`, through which alone the import uses the others
    resembling     runs the next five checks
    id_changes     detects a change of `--id`
    other_reading  detects other changed options, by the ids that they would give a row
    equal_data     detects them by the rows' data
    dated_rows     detects inserted, reordered and edited rows
    undated_rows   detects overlapping files whose rows have no time
    rows           what these checks share
    repeats        compares rows and events for `dated_rows` (pure)
    input_mark     records the options that have read an input
    forgotten      finds the deleted rows whose ids the cluster no longer knows
    loose_times    the times that some `--time-format` can have read in a row (pure)
    text_encodings the stream names that another `--encoding` has read (pure)
"""
