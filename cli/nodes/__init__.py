"""nodes: configures, compiles and runs nodes, and shows their status.

Modules
    node          `allsource node`
    machine       supervises the nodes of one machine
    status        `allsource status`
    member_views  what `status` reads from the nodes' HTTP ports
    top           `allsource top`
    configure     `allsource config`
    compile       `allsource compile`
"""
