"""The HTTP API: parses a request, submits it to the service, and turns the result into a response.

No other package of the node knows HTTP. This one makes no decision about partitions, leaders or versions
and never touches storage. Its own state is the open connections, their memory budget, the per-user queues
and one parser thread.

Connections. Anyone who can reach the port can send anything, so every cost is bounded in advance::

    server               runs the application on one address
    listener             connection slots, and the memory and loop budgets that connections share
    connection           one connection: its phase, buffered bytes and protocol errors
    connection_context   what handlers report to their connection
    timeouts             the deadline or minimum rate of each phase
    error_log            rate-limited log lines about clients

Requests::

    app                  collects the routes, and has the middleware
    operations           declares a route on its handler
    guards               Host and Origin checks, CORS, request signatures, the founding id
    proxies              the client's host, scheme and path prefix, as a trusted proxy reports them
    negotiation          `Accept`
    callers              authentication, and audit records of administrative requests
    idempotency, identity, receipts, repeats    make a second copy of a request harmless
    preconditions        `ETag`, `If-Match` and `If-None-Match`
    queries              path and query parameters
    bodies               reads a body: JSON or msgpack, uncompressed, of bounded size
    rawjson, json_bodies, msgpack_bodies    decode bodies by shape; large ones in a thread
    appends              validates a decoded append
    submission           submits a request to the service
    responses, errors    results and errors as responses
    shapes, schemas      the types and JSON Schemas of bodies

Routes::

    writes               appends, truncation, deletion and erasure
    batches              many independent appends in one request
    reads                streams, partitions, tags, marks and cluster status
    log                  all partitions in one order
    log_feed             the reads for a page of that, and its count of deleted events
    timers               pending timers
    about                the caller's grants, the probes, the metrics and the API's index
    cluster              the cluster's recent activity, its map and membership changes
    top                  who causes the load, and which node is slow
    checkpoints          checkpoints and consistent cuts
    retention            reading and replacing the retention policies
    scavenge             starting and following a scavenge
    erasure_receipts     whether an erasure is complete
    backups              log records for `allsource backup`
    database             the status of one database, and the routes that it lacks
    groups/              the state and control of consumer groups
    subscriptions/       Server-Sent Events and WebSocket
    cloudevents/         CloudEvents in and out
    openapi/             the API's description of itself

Trade-offs:

* JSON data is stored byte for byte, with the writer's numbers, key order and white space. A retry with
  different white space is therefore a different event, and gets an id conflict.
* Event data is validated and skipped, never built into objects, so memory use is bounded by the body's
  size.
* Unknown keys and query parameters are rejected. Ignoring a misspelt `expected_version` would append
  without the check that the sender relies on.
* aiohttp costs about 100-200 us of CPU per request. The native port is faster.
"""
