"""The routes for consumer groups. They run the client's own logic (`common.groups.group_control`)
over the service, so every read and write is admitted with the caller's grants.

    routes    parses the requests, finds the groups that the caller may see, and builds the responses
    store     the caller's access to the service
    shapes    the types of the bodies

A worker in any language joins a group through a member that a node runs for it: the Python client's
`Consumer`, with a handler that waits for the worker's response.

    workers   the worker's routes, which any node forwards to the member's node
    joins     gives all copies of a join one member
    member    the life of such a member, and its lease
    memory    charges the events that it has prefetched to the memory budget
    batches   turns its handler calls into the batches that the worker fetches and settles

`quotations` removes the other events of a batch from the error of one.
"""
