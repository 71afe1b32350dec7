"""The write path at the leader: deciding appends, batching them into log entries, and responding."""
