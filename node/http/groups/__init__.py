"""The routes for consumer groups. They run the client's own logic (`storage.subscriptions.group_control`)
over the service, so every read and write is admitted with the caller's grants.

    routes    parses the requests, finds the groups that the caller may see, and builds the responses
    store     the caller's access to the service, for the duration of one HTTP request
    parked    counts and pages parked events without reading all their links each time
    shapes    the types of the bodies
"""
