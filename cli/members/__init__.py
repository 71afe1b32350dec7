"""`allsource cluster`: shows and changes the cluster's membership.

- `command` defines the subcommands, and displays a change until it is done.
- `founding` is the subcommand that founds a cluster with a machine missing.
- `api` calls the nodes over HTTP, with an access token or signed with the cluster secret.
- `progress` computes from their responses how far a change is.
- `planned` adds bytes and times to a plan, and formats it.
- `report` formats the status and the progress.
- `space_report` formats the disks and the partitions' sizes.

The cluster moves the replicas itself, so a change continues when the command exits.
"""
