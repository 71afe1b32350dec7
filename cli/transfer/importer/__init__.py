"""`allsource import`: checks an input, stores it, and resumes after an interruption.

The run
    load             the command and its options
    options          those options as an object
    importing        one run, from the input's text to the report
    line_parser      parses its lines, and skips those that an earlier run has stored
    input_part       what it has read of one export, and has not stored yet
    export_mark      records how far an export is imported
    counts           counts what it has done
    report           prints that

Before the first write
    first_pass       reads a file or a pipe for the checks
    checking         checks the whole input
    checked_rows     keeps the parsed rows for storing
    stored_rows      compares them with their streams
    row_rules        decides whether each is stored, deleted or new
    verdict          decides on the whole input from that
    piped            holds the beginning of a pipe for that
    sorting          sorts the input by time
    reused_ids       finds the ids that an input has twice

Storing
    following_groups the consumer groups that would handle undeleted events twice
    causes           puts an export in the order of causes and effects
    storing          appends the events in order, once, at their original versions
    batching         divides them into appends and parts
    placement        finds the events that the cluster has, and where the others belong
    deleted          finds the events that the cluster has deleted
    known_deletions  caches the deletion records for that
    stream_contents  caches the streams' ids for that

Throughout, `Stored` is an event of the input that is to be stored, `Removal` is a deletion in the input,
and `Place` is the line of either. `Event` is an event that the cluster has.
"""
