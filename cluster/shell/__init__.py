"""The imperative shell around the consensus core.

`replica` feeds the core the time and the messages, carries out each `Ready`, and returns the outcome. It
uses no event loop and calls no higher layer; `node.replica.driver` schedules it.
`log_reader` reads the stored log for the core.
"""
