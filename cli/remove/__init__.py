"""`allsource delete`, `truncate` and `erase`.

* `plan`: finds the streams, checks that the user may change each, and says what would be removed.
* `command`: the options, the preview, the confirmation and the report.
"""
