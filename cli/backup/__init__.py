"""`allsource backup`: copies the logs of a running cluster to a directory or to S3."""
