"""keeping: what this node does because the cluster map says so.

What lives here
    keeper     takes up each new version of the map: peers, partitions to begin with and to give up
    steward    changes the map: what operators ask for, and the steps that follow by themselves
    eraser     erases damaged and released copies, once an intact copy is known to exist
    joining    how a node that the map does not know asks to be taken in

Trade-offs
    *The map is an event stream*, changed by appends that expect the version that they were made from. So
    it needs no protocol of its own, and its history can be read; the price is one partition more at every
    node.
"""
