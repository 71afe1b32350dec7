"""The recent history of the whole cluster as this node saw it, for `GET /v1/cluster/activity`.

    report     the types of the response
    traffic    condenses this node's metrics into samples, and keeps the samples of all nodes
    failovers  derives the changes of leaders and node states from this node's view, and keeps a timeline
    lag        how far each replica is behind its leader, from heartbeats
    stalls     which nodes cannot catch up, from heartbeats
    moves      the progress of all replica moves, from the inventory
    growth     how fast this node's replicas grow
    slowness   whether this node's disk or one of its links is slow
    recorder   connects these to the node, its clocks and its heartbeats

All but `recorder` are pure. They use microseconds of the monotonic clock, which become wall times only in a
response, so a step of the wall clock cannot reorder the history. The history is kept in memory, and no
decision depends on it.
"""
