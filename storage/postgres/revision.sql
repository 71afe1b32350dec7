-- Lookups whose plans do not depend on statistics (see lookups.py). The functions keep their arguments and
-- results, which migrations 0002 and 0003 describe.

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
        SELECT coalesce((
            SELECT s.current_version FROM event_streams s WHERE s.stream_id BETWEEN w.stream_id AND w.stream_id
            ORDER BY s.stream_id LIMIT 1), 0)
        FROM unnest(streams) WITH ORDINALITY AS w (stream_id, number)
        ORDER BY w.number);

    known_position := (
        SELECT min((
            SELECT e.append_position FROM events e
            WHERE e.partition_id = partition AND e.part_count IS NOT NULL AND e.id BETWEEN w.id AND w.id
            ORDER BY e.id LIMIT 1))
        FROM unnest(first_ids) AS w (id));

    IF cardinality(tags) > 0 THEN
        tag_numbers := ARRAY(
            SELECT coalesce((
                SELECT e.tag_number FROM events e WHERE e.tag = w.tag ORDER BY e.tag_number DESC LIMIT 1), 0)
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
    IF pg_relation_size('event_streams') < 1 << 20 THEN
        DROP INDEX IF EXISTS event_streams_by_partition;
        CREATE INDEX event_streams_by_partition ON event_streams (partition_id, stream_id)
        WHERE partition_id IS NOT NULL;
    END IF;
END
$$;
