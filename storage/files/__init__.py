"""files: data directories and durable files, independent of the database inside them.

Modules
    directory    claims and locks a data directory, and marks it during a restore
    format       the FORMAT file, which identifies the directory's owner
    synced       the SYNCED file, which records how far the database is durable
    durable      fsync, and durable writes of small files
    atomic       replaces files such as certificates and the users file
    ownership    gives the files that root creates in another user's directory to that user
    checkpoint   creates, lists and removes checkpoint directories atomically, and stores their cuts
    later_erasures  the file in which a checkpoint learns of later erasures
    sync_thread  the thread that runs syncs, for a node or an embedded store
    disk_full    recognizes the errors that mean a full disk
    descriptors  how many files the database may keep open
"""
