-- Deletion, and lookups whose plans do not depend on statistics (lookups.py). It rewrites no table, so its
-- duration does not depend on their size.

CREATE VIEW stream_states AS
SELECT s.stream_id,
       s.partition_id,
       coalesce((record.state ->> 'first_version')::bigint, 1) AS first_version,
       s.current_version,
       coalesce((record.state ->> 'deleted_at')::bigint >= s.current_version, false) AS deleted,
       coalesce((record.state ->> 'forever')::boolean, false) AS forever,
       s.watermark,
       s.updated_at
FROM event_streams s
LEFT JOIN LATERAL (
    SELECT (SELECT convert_from(e.metadata_bytes, 'UTF8')::jsonb FROM events e
            WHERE e.partition_id = m.partition_id AND e.position BETWEEN m.append_position AND m.append_position
            ORDER BY e.position LIMIT 1) AS state
    FROM marks m
    WHERE m.partition_id = s.partition_id
      AND m.name = '$deleted/' || left(encode(sha256(convert_to(s.stream_id, 'UTF8')), 'hex'), 32)
    LIMIT 1
) AS record ON true
WHERE NOT starts_with(s.stream_id, '$deletions/') AND s.stream_id <> '$retention';
COMMENT ON VIEW stream_states IS
    'Each stream with the effect of its deletions, which is the metadata of its newest deletion record.';

CREATE OR REPLACE VIEW partition_stats AS
SELECT partition_id,
       count(*) AS stream_count,
       sum(current_version - first_version + 1)::bigint AS total_events,
       avg(current_version - first_version + 1) AS avg_events_per_stream,
       max(current_version - first_version + 1) AS max_events_per_stream,
       min(updated_at) AS oldest_update,
       max(updated_at) AS newest_update
FROM stream_states
WHERE NOT deleted
GROUP BY partition_id;

CREATE OR REPLACE VIEW stream_health AS
SELECT s.stream_id,
       s.partition_id,
       s.current_version,
       s.watermark,
       coalesce(e.event_count, 0) AS event_count,
       s.current_version - s.first_version + 1 - coalesce(e.event_count, 0) AS gap_size,
       CASE
           WHEN s.current_version - s.first_version + 1 <> coalesce(e.event_count, 0)
                OR s.current_version <> e.last_version OR s.first_version <> e.first_version THEN 'GAPS'
           WHEN e.event_count IS NULL THEN 'EMPTY'
           WHEN s.watermark < s.current_version THEN 'UNCOMMITTED'
           ELSE 'HEALTHY'
       END AS health_status
FROM stream_states s
LEFT JOIN (
    SELECT stream_id, count(*) AS event_count, min(version) AS first_version, max(version) AS last_version
    FROM events
    GROUP BY stream_id
) e ON e.stream_id = s.stream_id
WHERE NOT s.deleted;

-- Whether the stream has exactly the versions from its first to its newest; NULL if it does not exist.
CREATE OR REPLACE FUNCTION verify_stream_gapless(stream text) RETURNS boolean
LANGUAGE sql STABLE
BEGIN ATOMIC
    SELECT health_status <> 'GAPS' FROM stream_health WHERE stream_id = stream COLLATE "C";
END;

CREATE TABLE deleted_parts (
    partition_id     integer NOT NULL,
    position         bigint NOT NULL,
    first_id         uuid NOT NULL,
    stream_id        text COLLATE "C" NOT NULL,
    first_version    bigint NOT NULL,
    event_count      integer NOT NULL,
    first_tag_number bigint,
    append_position  bigint NOT NULL,
    deleted_us       bigint NOT NULL,
    PRIMARY KEY (partition_id, position)
);
COMMENT ON TABLE deleted_parts IS
    'In a repository: the parts of appends whose first event was deleted during the deduplication window, so that '
    'a retry is recognized. It also lists superseded deletion records, which leave "events" after that window.';
CREATE INDEX deleted_parts_by_id ON deleted_parts (partition_id, first_id);
CREATE INDEX deleted_parts_by_time ON deleted_parts (deleted_us);

-- As in 0003_lock_for_append.sql, but the version of a deleted stream is negative, and the ids and tag numbers
-- of deleted events count.
CREATE OR REPLACE FUNCTION lock_for_append(
    partition integer, streams text[], first_ids uuid[], tags text[], mark_names text[],
    OUT last_position bigint, OUT last_timestamp_us bigint, OUT versions bigint[], OUT known_position bigint,
    OUT tag_numbers bigint[],
    OUT mark_positions bigint[], OUT mark_generations bigint[], OUT mark_append_positions bigint[]
)
LANGUAGE plpgsql VOLATILE AS $$
BEGIN
    SELECT p.last_position, p.last_timestamp_us INTO last_position, last_timestamp_us
    FROM partitions p WHERE p.partition_id = partition
    FOR NO KEY UPDATE;

    versions := ARRAY(
        SELECT coalesce(
            (SELECT CASE WHEN s.deleted THEN -s.current_version ELSE s.current_version END
             FROM stream_states s WHERE s.stream_id BETWEEN w.stream_id AND w.stream_id ORDER BY s.stream_id LIMIT 1),
            (SELECT s.current_version
             FROM event_streams s WHERE s.stream_id BETWEEN w.stream_id AND w.stream_id ORDER BY s.stream_id LIMIT 1),
            0)
        FROM unnest(streams) WITH ORDINALITY AS w (stream_id, number)
        ORDER BY w.number);

    known_position := (
        SELECT min(least(
            (SELECT e.append_position FROM events e
             WHERE e.partition_id = partition AND e.part_count IS NOT NULL AND e.id BETWEEN w.id AND w.id
             ORDER BY e.id LIMIT 1),
            (SELECT d.append_position FROM deleted_parts d
             WHERE d.partition_id = partition AND d.first_id BETWEEN w.id AND w.id
             ORDER BY d.first_id LIMIT 1)))
        FROM unnest(first_ids) AS w (id));

    IF cardinality(tags) > 0 THEN
        tag_numbers := ARRAY(
            SELECT greatest(
                (SELECT e.tag_number FROM events e WHERE e.tag = w.tag ORDER BY e.tag_number DESC LIMIT 1),
                (SELECT k.position FROM marks k WHERE k.partition_id = partition AND k.name = '$tag/' || w.tag),
                0)
            FROM unnest(tags) WITH ORDINALITY AS w (tag, number)
            ORDER BY w.number);
    END IF;

    IF cardinality(mark_names) > 0 THEN
        SELECT array_agg(m.position ORDER BY w.number), array_agg(m.generation ORDER BY w.number),
               array_agg(m.append_position ORDER BY w.number)
        INTO mark_positions, mark_generations, mark_append_positions
        FROM unnest(mark_names) WITH ORDINALITY AS w (name, number)
        LEFT JOIN LATERAL (
            SELECT * FROM marks k WHERE k.partition_id = partition AND k.name = w.name LIMIT 1) AS m ON true;
    END IF;
END
$$;

-- A repository's usual append writes before it decides (appending.py). This check runs under the partition's
-- lock, with a snapshot of its own, and makes such an append start again with `lock_for_append`.
CREATE FUNCTION respect_deletions() RETURNS trigger
LANGUAGE plpgsql VOLATILE AS $$
BEGIN
    IF (SELECT true FROM deleted_parts d
        WHERE d.partition_id = NEW.partition_id AND d.first_id BETWEEN NEW.id AND NEW.id ORDER BY d.first_id LIMIT 1)
    THEN
        RAISE unique_violation USING MESSAGE = 'an event with this id was deleted';
    END IF;
    IF NEW.version > 1 AND current_setting('allsource.reopens', true) IS DISTINCT FROM 'on' AND (
        SELECT (SELECT (convert_from(e.metadata_bytes, 'UTF8')::jsonb ->> 'deleted_at')::bigint FROM events e
                WHERE e.partition_id = m.partition_id AND e.position BETWEEN m.append_position AND m.append_position
                ORDER BY e.position LIMIT 1)
        FROM marks m
        WHERE m.partition_id = NEW.partition_id
          AND m.name = '$deleted/' || left(encode(sha256(convert_to(NEW.stream_id, 'UTF8')), 'hex'), 32)
    ) = NEW.version - 1 THEN
        RAISE unique_violation USING MESSAGE = 'this stream is deleted';
    END IF;
    RETURN NEW;
END
$$;

DO $$
DECLARE
    owner regrole := (SELECT relowner FROM pg_class WHERE oid = 'events'::regclass);
    granted record;
BEGIN
    IF current_setting('allsource.kind') = 'repository' THEN
        CREATE TRIGGER events_respect_deletions BEFORE INSERT ON events
        FOR EACH ROW WHEN (NEW.part_count IS NOT NULL) EXECUTE FUNCTION respect_deletions();
    END IF;
    -- Every role that uses `events` must be able to use the new objects.
    EXECUTE format('ALTER TABLE deleted_parts OWNER TO %s', owner);
    EXECUTE format('ALTER VIEW stream_states OWNER TO %s', owner);
    EXECUTE format('ALTER FUNCTION respect_deletions OWNER TO %s', owner);
    FOR granted IN SELECT a.* FROM pg_class, aclexplode(relacl) a WHERE oid = 'events'::regclass LOOP
        EXECUTE format('GRANT %s ON deleted_parts, stream_states TO %s', granted.privilege_type,
                       CASE granted.grantee WHEN 0 THEN 'PUBLIC' ELSE granted.grantee::regrole::text END);
    END LOOP;
END
$$;

-- As in 0002_log.sql, but a truncation finds its rows by index. A schema may already have this function
-- and the index below; `allsource_migrations` then has a row with the version -1.
CREATE OR REPLACE FUNCTION write_log(
    writer bigint,
    cut_partitions integer[], cut_indexes bigint[],
    partitions integer[], indexes bigint[], terms bigint[], kinds smallint[], positions bigint[],
    counts integer[], timestamps bigint[], opens boolean[], records bytea[],
    part_entries integer[], part_ordinals integer[], part_numbers integer[], part_streams text[],
    part_versions bigint[], part_counts integer[], part_ids bytea[], part_tags text[], part_tag_numbers bigint[],
    mark_entries integer[], mark_ordinals integer[], mark_names text[], mark_positions bigint[],
    mark_generations bigint[],
    hard_partitions integer[], hard_terms bigint[], hard_votes text[], hard_commits bigint[],
    meta_names text[], meta_values bytea[]
) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    IF (SELECT incarnation FROM store) <> writer THEN
        RAISE EXCEPTION 'another process has taken this schema over' USING ERRCODE = 'object_in_use';
    END IF;
    FOR cut IN 1 .. cardinality(cut_partitions) LOOP
        DELETE FROM log WHERE ctid = ANY (ARRAY(
            SELECT ctid FROM log WHERE partition_id = cut_partitions[cut] AND log_index >= cut_indexes[cut]
            ORDER BY log_index));
        DELETE FROM log_parts WHERE ctid = ANY (ARRAY(
            SELECT ctid FROM log_parts WHERE partition_id = cut_partitions[cut] AND log_index >= cut_indexes[cut]
            ORDER BY log_index));
        DELETE FROM log_marks WHERE ctid = ANY (ARRAY(
            SELECT ctid FROM log_marks WHERE partition_id = cut_partitions[cut] AND log_index >= cut_indexes[cut]
            ORDER BY log_index));
    END LOOP;
    IF cardinality(partitions) > 0 THEN
        INSERT INTO log
        SELECT * FROM unnest(
            partitions, indexes, terms, kinds, positions, counts, timestamps, opens, records);
    END IF;
    IF cardinality(part_entries) > 0 THEN
        INSERT INTO log_parts
        SELECT partitions[entry], stream, version, event_count, indexes[entry], ordinal, part,
               timestamps[entry], first_id, tag, tag_number
        FROM unnest(part_entries, part_ordinals, part_numbers, part_streams, part_versions, part_counts,
                    part_ids, part_tags, part_tag_numbers)
             AS p (entry, ordinal, part, stream, version, event_count, first_id, tag, tag_number);
    END IF;
    IF cardinality(mark_entries) > 0 THEN
        INSERT INTO log_marks
        SELECT partitions[entry], name, indexes[entry], ordinal, position, generation
        FROM unnest(mark_entries, mark_ordinals, mark_names, mark_positions, mark_generations)
             AS m (entry, ordinal, name, position, generation);
    END IF;
    IF cardinality(hard_partitions) > 0 THEN
        INSERT INTO hard_states
        SELECT * FROM unnest(hard_partitions, hard_terms, hard_votes, hard_commits)
        ON CONFLICT (partition_id) DO UPDATE
        SET term = excluded.term, vote = excluded.vote, commit_index = excluded.commit_index;
    END IF;
    IF cardinality(meta_names) > 0 THEN
        INSERT INTO meta
        SELECT * FROM unnest(meta_names, meta_values)
        ON CONFLICT (name) DO UPDATE SET value = excluded.value;
    END IF;
END
$$;

-- The foreign key of `events` looks a stream up by its id. If ANALYZE found one stream, that lookup scans
-- all of this index instead of using the primary key. The predicate holds for every row, and restricts the
-- index to queries that name a partition. A large table is past that risk, and would stay locked for too long.
DO $$
BEGIN
    IF pg_relation_size('event_streams') < 1 << 20
       AND (SELECT indpred IS NULL FROM pg_index WHERE indexrelid = to_regclass('event_streams_by_partition'))
    THEN
        DROP INDEX event_streams_by_partition;
        CREATE INDEX event_streams_by_partition ON event_streams (partition_id, stream_id)
        WHERE partition_id IS NOT NULL;
    END IF;
END
$$;
