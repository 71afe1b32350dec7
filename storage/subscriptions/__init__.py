"""Subscriptions: every event from some point on, in order, for as long as somebody listens.

`subscription` is what programs iterate over. It stands on a `Feed`, a read that waits for news, which each
kind of repository and the client have. What is followed, cursors, and the spans by which a subscriber can
tell that nothing is missing are in `model.following`.
"""
