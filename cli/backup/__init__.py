"""`allsource backup`: copies the logs of a running cluster to a directory or to S3.

    manifest          the files of a backup: segments, and the manifest that lists them
    stores            what a destination provides, and the one in a directory
    bucket            the destination in S3, with its archived objects and noncurrent versions
    s3_client         requests to S3: retries and error messages
    archive           the backups at one destination: lists, reads and prunes them
    verifying         reads and checks every file of a backup
    verdicts          what `verify` records in the destination: damaged files, and its time
    taking            takes a backup: begins and completes its manifest
    copying           copies the logs from the nodes, up to a consistent cut
    waiting           the age of the newest backup, and the deletions that wait for the next
    of_directory      the backup of a store in a directory, and its restore
    command           the subcommands

For `allsource restore`:

    restoring         the steps of a restore, which use the modules below
    choosing          chooses a backup and a restore point
    finding_deletion  finds the deletion that `--before-deletion` undoes
    restored_log      one partition's log up to the restore point
    later_changes     the deletions and the scavenging after that point
    unhandled         finds the consumer groups that need events which a restore would leave out

`copying` explains how a backup stays consistent, and `archive` how commands share a destination.
"""
