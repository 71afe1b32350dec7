"""reading: the read engine, which nodes and embedded stores share.

It finds the events of a stream, a tag or a partition through the indexes of a `Storage`, and passes over
deleted ones. The caller decides up to which log index a read may see.

Modules
    reader        `LogReader`: builds the page for each kind of read, and lists streams
    answers       `Pages`: the result of every request that reads a log
    continuation  carries an unfinished page to the next loop iteration
    runs          collects a page's events from chunks, within the page's limits
    filters       selects parts of entries by event type and stream prefix
    searching     fills a page through the index of labels
    committed     finds the end of a stream or tag as of a log index or a time
    ids           finds events by their id
    timers        finds a stream's timers, and the streams that are due
    timer_shares  reads the streams that are due by namespace
    taking        finds the types of the events that a deletion takes
    log_view      the log as its writer must see it to decide an append, including unwritten appends
    entries       a cache of decoded log entries
"""
