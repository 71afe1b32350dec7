"""membership: who is a member, who is alive, who should own what, where a request goes. Pure.

`cluster_map` says who belongs to the cluster and who is to keep what; `changes` are its changes,
`assignment` deals the replicas for them, `plan` says what a change means, and `copies` names replicas.
`founding` tells one founding of a cluster from another; `recovery` keeps replica names from repeating.
`addresses` finds members that have moved, and refuses address changes that cut off a majority.
`placement` is two functions of the members alone; `liveness` is one node's own view of its peers;
`registry` (the `NodeRegistry`) is what one process knows; `leader_hints` is whom the peers say they follow;
`router` (the `RequestRouter`) answers: here, at that node, through that one, or nowhere and why. `clocks`
tells the time as a majority sees it, for labels alone. No clock, no socket, no chance: `now` is passed in.
"""
