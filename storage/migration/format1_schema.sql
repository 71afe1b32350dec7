-- Changes a schema of log format 1 into what migration 0001 creates for log format 2 (see format1_schema.py).
-- The tables that users query are altered in place, so their views, grants and indexes stay.

ALTER TABLE store ADD COLUMN log_format integer NOT NULL DEFAULT 2;
ALTER TABLE store ALTER COLUMN log_format DROP DEFAULT;
COMMENT ON COLUMN store.log_format IS 'The format of what is stored (storage/model/entry.py).';

ALTER TABLE events
    ADD COLUMN tag text COLLATE "C",
    ADD COLUMN tag_number bigint CHECK (tag_number > 0),
    ADD CONSTRAINT events_tag_is_numbered CHECK ((tag IS NULL) = (tag_number IS NULL)),
    -- Refuses the append of a format-1 process that waited for the migration's locks: it numbers no tags.
    -- The existing rows are numbered next.
    ADD CONSTRAINT events_tag_is_set
        CHECK (tag IS NOT NULL OR strpos(stream_id, '{') = 0 OR stream_id !~ '^(?![$])[^{]*[{][^}]+[}]')
        NOT VALID;
COMMENT ON COLUMN events.tag IS 'The {tag} in the stream''s id; NULL without one.';
COMMENT ON COLUMN events.tag_number IS
    'Counts from 1 over all streams with the tag, without gaps: their total order.';

CREATE UNIQUE INDEX events_by_tag ON events (tag, tag_number) WHERE tag IS NOT NULL;

CREATE TABLE marks (
    partition_id    integer NOT NULL,
    name            text COLLATE "C" NOT NULL,
    position        bigint NOT NULL CHECK (position >= 0),
    generation      bigint NOT NULL CHECK (generation >= 0),
    append_position bigint NOT NULL,
    PRIMARY KEY (partition_id, name)
) WITH (fillfactor = 50);
COMMENT ON TABLE marks IS
    'Named numbers of a partition, moved by appends: never back, and only by the newest generation.';
COMMENT ON COLUMN marks.append_position IS
    'Where the append that moved it last has its first event, or would have it.';

-- Migrations 0002 and 0003 then run again. They create the log's tables, which are filled from these.
CREATE TEMPORARY TABLE format1_hard_states ON COMMIT DROP AS SELECT * FROM hard_states;
CREATE TEMPORARY TABLE format1_meta ON COMMIT DROP AS SELECT * FROM meta;
ALTER TABLE log RENAME TO format1_log;
ALTER INDEX log_pkey RENAME TO format1_log_pkey;
ALTER TABLE format1_log DROP CONSTRAINT log_log_index_check;
DROP INDEX log_terms, log_configurations, log_positions;
DROP TABLE log_parts, hard_states, meta;
DROP FUNCTION write_log, lock_for_append;
DELETE FROM allsource_migrations WHERE version > 1;
