"""`GET /v1/subscribe`: events as they are committed, for browsers, curl and whatever speaks no native
protocol.

`subscribe` reads the request and sends what a subscription brings; `outlets` are the two forms of it,
Server-Sent Events and WebSocket; `feed` has the reads that stand behind it. What a subscription is,
`storage.subscriptions` says.

Who reads slowly is waited for: the next events are read when the last ones were taken. Who takes nothing
for `UNREAD_S` is let go.
"""
