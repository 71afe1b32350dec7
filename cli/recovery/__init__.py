"""recovery: checkpoints, verifies, restores and recovers a cluster's data.

Modules
    checkpoint      `allsource checkpoint`
    restore         `allsource restore`
    restore_report  what the restored cluster holds and lacks
    verify          `allsource verify`
    recover         `allsource unsafe-recover`
"""
