"""`allsource export` and `allsource tail`: read a running cluster's events as lines of text.

Modules
    export, tail   the commands
    selection      selects events, and finds their current end
    newest         reads the latest events
    erasing        finds erased data in an export, for a receipt
    deleted_ids    reads the ids of the deleted events that an export passes over
"""
