"""The path of a request, from a listener to its response.

`RequestRouter` (`cluster.membership.router`) decides where a request goes. This package carries it out.

    service       the entry point: routes each attempt of a request
    context       a request in flight, and the deadlines of all of them
    queue         the bounded queue in front of the write path, and the estimate of its delay
    write/        the leader's write path: decide, batch, propose, respond
    read/         the read path: consistency, pages and long polls
    routing/      requests that this node cannot serve now: forwarded, queued or retried
    upgrade_gate  which features must wait until every member can store their log format
    faults        handling of internal errors and of protocol violations by peers
    internal      requests that the node itself makes, for system streams
    background    the pace at which background work reads the store beside the requests
"""
