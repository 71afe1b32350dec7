"""appends: the request to append, the decision on it, and its result.

Modules
    append          the request to append, and the checks that it is well formed
    append_fields   the size, the grant and the fast paths of each field of the request
    append_context  the metadata and labels that a context adds to appends, and the keys of causes
    conditions      an append's expectations about events that it does not write
    decision        decides whether an append is accepted, and with which versions
    append_results  the result of an append or of its retry
    stored_ids      the read of what is stored under event ids
    kept_ids        the ids of imported events, which outlast the deduplication window
    receipts        the stored rejections of keyed requests
    priority        which appends a nearly full disk still accepts

Constraints
    Pure, like all of `model`.
"""
