"""reads: the requests and pages of reads, searches and subscriptions.

Modules
    pages          reads of events, and the pages that they return
    whole          reads without a limit, and their bound on memory
    finding        the request and the pages of `find`, and their merge across partitions
    matching       which events match a query, for reads and conditions
    subscriptions  selections, cursors and batches
    ordering       merges partitions into one order, with causes before their effects
    notices        `Notice`: a deletion record as a subscriber sees it
    gaps           decides which deleted events a read model lacks

Constraints
    Pure, like all of `model`.
"""
