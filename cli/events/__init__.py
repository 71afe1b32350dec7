"""events: appends, reads and finds events, and lists streams and timers.

Modules
    basic       `allsource append` and `read`
    find        `allsource find`, and the search of `erase --label`
    why         `allsource why`
    cause_tree  links events to their causes
    streams     `allsource streams`
    timers      `allsource timers`
"""
