"""Who has caused the load of the last minute, and what is slow, for `GET /v1/cluster/top`.

    report     the types of the response, and how the nodes' reports become one
    findings   states in sentences what stands out in a report
    sampler    samples the requests that clients send to this node
    recorder   measures this node's event loop, disk and links, and builds its report

Only the node that a client has reached samples its request, so a forwarded request counts once, and a
node's own requests do not count. The samples stay in memory, and no decision depends on them.
"""
