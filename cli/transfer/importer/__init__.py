"""`allsource import`: checks an input, stores it, and resumes after an interruption.

The run
    load           the command and its options
    importing      one run, from the input's text to the report
    input_part     what it has read of one export, and has not stored yet
    export_mark    records how far an export is imported
    report         says what it has done

Before the first write
    checking       checks the whole input
    checked_rows   keeps the parsed rows for storing
    stored_rows    compares their ids with those in their streams
    piped          holds the beginning of a pipe for that
    sorting        sorts the input by time
    reused_ids     finds the ids that an input has twice

Storing
    causes         puts an export in the order of causes and effects
    storing        appends the events in order, once, at their original versions
    deleted        finds the events that the cluster has deleted
"""
