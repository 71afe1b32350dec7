"""`allsource cluster ...`: who belongs to the cluster, and how it gets there.

`command` is what people type, `door` asks the nodes (over HTTP, with a user's token or signed with the
nodes' key, which is in the cluster's file), `progress` works out from what they say how far the cluster is,
`words` says it, and `screen` keeps it on the terminal. Nothing here moves anything: whoever stops watching
stops nothing.
"""
