-- A partition that is dropped goes on with a log under another number (storage/postgres/erasing.py).

COMMENT ON COLUMN log.partition_id IS
    'The partition, plus 2048 for each time that it was dropped. The newest number counts (meta, "log id/...").';
COMMENT ON COLUMN log_parts.partition_id IS 'As in "log".';
COMMENT ON COLUMN log_marks.partition_id IS 'As in "log".';
