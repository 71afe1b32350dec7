"""`GET /v1/subscribe`: events as they are committed, for browsers, curl and other HTTP clients.

* `subscribe`: parses the request and runs the send loop.
* `transports`: Server-Sent Events and WebSocket.
* `heartbeat`: keeps it from being silent.
* `feed`: the reads that supply the events.

`common.subscriptions` implements the subscription itself. A slow client causes backpressure: more events
are read only after it has taken the previous ones. A client that takes nothing for `UNREAD_S` is dropped.
"""
