"""The read path: when a read may be served, and how its page is built."""
