"""access: who may do what.

What lives here
    grants   what a role is granted on: names, and beginnings of names
    users    who there is, with tokens, certificates and grants
    refusal  the one decision: may this user ask this?
    veil     what a user is not shown of an answer that it may have
    limits   how much of a node a user may have
    accounts what each user uses of this node, held against its limits
    file     the file of users, read: all its faults at once
    keeper   the users that a node goes by, and what happens when their file changes

All but the last two are pure.

Both doors find out who asks, each in its own way (`cluster.protocol.user_proof`, `node.http.callers`),
and then ask `refusal`. The node that a client reached decides; what peers forward is trusted.

Trade-offs
    *Names are covered, not things.* A grant covers names that may not exist yet, so nothing has to be
    looked up to decide, and a refusal cannot tell whether there is anything.

    *Everything that a request touches is checked by itself.* An append under a tag needs the stream and the
    tag, because it moves the tag's number, which others build on.

    *The clients' key stands above it.* Who has that may ask whatever a request can say, as before there
    were users. A cluster that is moved to users takes it away from applications one after the other.
"""
