"""`allsource backup`: copies the logs of a running cluster to a directory or to S3.

    manifest     the files of a backup: segments, and the manifest that lists them
    stores       what a destination provides, and the one in a directory
    bucket       the destination in S3, with its archived objects and noncurrent versions
    s3_client    requests to S3: retries and error messages
    archive      the backups at one destination: lists, verifies and prunes them
    copying      takes a backup
    restoring    chooses a backup and a restore point, for `allsource restore`
    unhandled    finds the consumer groups that need events which a restore would leave out
    command      the subcommands

`copying` explains how a backup stays consistent, and `archive` how commands share a destination.
"""
