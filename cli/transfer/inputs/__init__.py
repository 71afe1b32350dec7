"""Turns the input of `import` into events with ids. It needs no cluster.

Modules, in the order in which the text passes them
    reading        combines the others as the options say
    source         reads a file or a pipe as text, with bounded read-ahead
    csv_rows       converts CSV to JSON
    beside         gives the events of an array the fields beside it
    foreign        finds the stream, type and time in other programs' objects
    times          reads a row's time
    events         makes an event of each object, and derives its id
    id_field       computes the ids of `--id`
    input_names    computes the ids of `--input-name`
    row_versions   finds each object's schema version
    seen_rows      recognizes the rows that an input repeats
    field_list     lists the fields of an input that needs options
"""
