"""formation: who may take part, and what nodes remember of each other for that.

What lives here
    formation      what a node must never forget of itself and of the others; its `Standing`
    acquaintances  what its handshakes ask and learn, and when the process must end because of it
    origins        tells two foundings of a cluster apart, and compares the founders' terms
    copies         which copy of each partition this directory holds, remembered over crashes in the middle
    migrated       the founding map of a cluster that was migrated from log format 1
    encounters     what its links tell: peers that are reached, lost, or of another mind
"""
