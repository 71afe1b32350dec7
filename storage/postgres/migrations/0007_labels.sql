-- Labels and timers. It rewrites no table, so its duration does not depend on their size.

ALTER TABLE events ADD COLUMN labels text[];
ALTER TABLE events ALTER COLUMN labels SET STATISTICS 0;
COMMENT ON COLUMN events.labels IS 'The labels of the event; NULL if it has none, or is erased.';
COMMENT ON COLUMN store.log_format IS
    'The format of what is stored (storage/model/entry.py): 2, plus 1 with deletions, plus 2 with labels or timers.';

CREATE TABLE event_labels (
    label        text COLLATE "C" NOT NULL,
    partition_id integer NOT NULL,
    position     bigint NOT NULL,
    tag          text COLLATE "C",
    tag_number   bigint,
    PRIMARY KEY (label, partition_id, position)
);
ALTER TABLE event_labels ALTER COLUMN label SET STATISTICS 0;
CREATE INDEX event_labels_by_tag ON event_labels (tag, label, tag_number) WHERE tag IS NOT NULL;
COMMENT ON TABLE event_labels IS 'The index of events.labels: a row for each label of each event. Triggers keep it.';

CREATE FUNCTION index_labels() RETURNS trigger
LANGUAGE plpgsql VOLATILE AS $$
DECLARE
    name text;
BEGIN
    IF TG_OP = 'INSERT' THEN
        INSERT INTO event_labels SELECT unnest(NEW.labels), NEW.partition_id, NEW.position, NEW.tag, NEW.tag_number;
        RETURN NEW;
    END IF;
    FOREACH name IN ARRAY OLD.labels LOOP
        DELETE FROM event_labels
        WHERE label = name COLLATE "C" AND partition_id = OLD.partition_id AND position = OLD.position;
    END LOOP;
    IF TG_OP = 'UPDATE' THEN
        NEW.labels := NULL;
    END IF;
    RETURN NEW;
END
$$;

CREATE TRIGGER events_index_labels AFTER INSERT ON events
FOR EACH ROW WHEN (NEW.labels IS NOT NULL) EXECUTE FUNCTION index_labels();
CREATE TRIGGER events_delete_labels AFTER DELETE ON events
FOR EACH ROW WHEN (OLD.labels IS NOT NULL) EXECUTE FUNCTION index_labels();
CREATE TRIGGER events_erase_labels BEFORE UPDATE ON events
FOR EACH ROW WHEN (OLD.labels IS NOT NULL AND octet_length(NEW.data) + octet_length(NEW.metadata_bytes) + NEW.encoding = 0)
EXECUTE FUNCTION index_labels();

CREATE TABLE timers (
    stream_id       text COLLATE "C" PRIMARY KEY,
    queued_us       bigint,
    record          bytea NOT NULL,
    changed_us      bigint NOT NULL,
    append_position bigint NOT NULL
);
ALTER TABLE timers ALTER COLUMN record SET STATISTICS 0;
CREATE INDEX timers_by_time ON timers (queued_us, stream_id) WHERE queued_us IS NOT NULL;
COMMENT ON TABLE timers IS
    'In a repository: the timers of each stream (storage/model/timer_state/timer_records.py). queued_us is NULL if none is pending.';

CREATE TABLE log_labels (
    partition_id integer NOT NULL,
    digest       bytea NOT NULL,
    first_number bigint NOT NULL,
    event_count  integer NOT NULL,
    log_index    bigint NOT NULL,
    part         integer NOT NULL,
    PRIMARY KEY (partition_id, digest, first_number)
);
ALTER TABLE log_labels ALTER COLUMN digest SET STATISTICS 0;
CREATE INDEX log_labels_by_index ON log_labels (partition_id, log_index);
COMMENT ON COLUMN log_labels.partition_id IS 'As in "log".';
COMMENT ON COLUMN log_labels.digest IS 'Of a label and a tag (storage/model/index_rows.py).';

DO $$
DECLARE
    owner regrole := (SELECT relowner FROM pg_class WHERE oid = 'events'::regclass);
    granted record;
BEGIN
    EXECUTE format('ALTER TABLE event_labels OWNER TO %s', owner);
    EXECUTE format('ALTER TABLE timers OWNER TO %s', owner);
    EXECUTE format('ALTER TABLE log_labels OWNER TO %s', owner);
    EXECUTE format('ALTER FUNCTION index_labels OWNER TO %s', owner);
    -- Every role that uses `events` must be able to use the new tables.
    FOR granted IN SELECT a.* FROM pg_class, aclexplode(relacl) a WHERE oid = 'events'::regclass LOOP
        EXECUTE format('GRANT %s ON event_labels, log_labels, timers TO %s', granted.privilege_type,
                       CASE granted.grantee WHEN 0 THEN 'PUBLIC' ELSE granted.grantee::regrole::text END);
    END LOOP;
END
$$;
