"""Works out the parts of an erasure's receipt that nodes and a database have in common.

Modules
    issuing         the receipt itself
    covered         which deletions a new receipt covers
    deleted_labels  whether a read model may hold deleted events that an erasure by label has missed
    members         whether a group's members may still start a call with erased data
    read_models     what it says about each read model and group
"""
